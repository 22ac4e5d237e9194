"""Fit a batch job to the size of its input and to its cores.

A small job is almost all planning and compiling, which pay off only for a large one.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from pyspark.sql import SparkSession

from spark.master import is_local

SMALL_BYTES = 16 * 1024 * 1024
"""A history of this size has at most about 50,000 rows."""
TASKS_PER_CORE = 4

_PARTITIONS = "spark.sql.shuffle.partitions"
_SMALL_SETTINGS = {
    _PARTITIONS: "1",
    "spark.sql.leafNodeDefaultParallelism": "1",
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.codegen.wholeStage": "false",
}


def count_cores(session: SparkSession) -> int:
    """Return the job's cores. On a cluster, that includes those of executors which have yet to start."""
    context = session.sparkContext
    if is_local(str(context.master)):
        return context.defaultParallelism
    return max(context.defaultParallelism, int(context.getConf().get("spark.cores.max") or 0))


@contextmanager
def fitted(session: SparkSession, *, is_small: bool) -> Iterator[None]:
    """Choose the SQL settings for the block's queries, except those that the operator has set."""
    settings = _SMALL_SETTINGS if is_small else {_PARTITIONS: str(count_cores(session) * TASKS_PER_CORE)}
    configured = session.sparkContext.getConf()
    names = [name for name in settings if not configured.contains(name)]

    for name in names:
        session.conf.set(name, settings[name])
    try:
        yield
    except Exception:  # After a cancellation, this thread can no longer reach the JVM.
        _unset(session, names)
        raise
    _unset(session, names)


def _unset(session: SparkSession, names: list[str]) -> None:
    for name in names:
        session.conf.unset(name)
