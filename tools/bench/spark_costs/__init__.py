"""The inputs and measurements of the scenarios `spark` and `spark-large`."""
