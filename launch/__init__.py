"""The local launcher behind `./run`."""
