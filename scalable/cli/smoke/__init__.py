"""The smoke test of a deployment. The demo of `./run` uses the same observer and audit."""
