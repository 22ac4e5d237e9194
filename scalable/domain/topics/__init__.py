"""The segment DAG and the operations that change it."""
