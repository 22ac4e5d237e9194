"""The benchmark scenarios. The module `topic_list.py` is the scenario `topic-list`.

The module's docstring is its description in the documentation. Its `run` function is called in a new process,
with Django set up on an empty database:

    def run(bench: Bench) -> Iterator[Comparison]:
        yield bench.compare("Append", unit="ms", baseline=time_copy, product=time_append, required="<= 2")
"""
