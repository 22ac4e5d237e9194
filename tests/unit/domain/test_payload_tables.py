"""When payload tables are closed, measured and moved."""

from dataclasses import replace

from scalable.domain.payload_tables import APPENDED, MIN_LIMIT_BYTES, PayloadTable, limit_bytes

GIB = 2**30
FREE = PayloadTable(0, "free", APPENDED, size_bytes=0, max_bytes=0, is_referenced=False)
CLOSED = replace(FREE, state="closed", size_bytes=GIB, is_referenced=True, open_for_seconds=600)


def test_tables_last_for_terabytes() -> None:
    used: list[PayloadTable] = []
    for free in reversed(range(31)):
        used.append(replace(CLOSED, size_bytes=limit_bytes([*used, *[FREE] * free])))
    assert used[0].size_bytes == MIN_LIMIT_BYTES
    assert sum(table.size_bytes for table in used) > 4_000 * GIB


def test_open_table_closes_sooner_when_the_others_are_unused() -> None:
    table = replace(CLOSED, number=1, state="open", max_bytes=10 * GIB)
    assert not table.should_close([table, *[CLOSED] * 10, *[FREE] * 21])
    assert table.should_close([table, *[replace(CLOSED, is_referenced=False)] * 10, *[FREE] * 21])


def test_table_that_is_being_trimmed_is_not_moved() -> None:
    assert not replace(CLOSED, sparse_for_seconds=600).should_move(GIB // 4, interval_seconds=30)
    assert replace(CLOSED, sparse_for_seconds=660).should_move(GIB // 4, interval_seconds=30)


def test_few_payloads_are_moved_at_once_and_many_never() -> None:
    assert CLOSED.should_move(GIB // 100, interval_seconds=30)
    assert not replace(CLOSED, sparse_for_seconds=10**6).should_move(GIB * 3 // 4, interval_seconds=30)


def test_large_table_is_measured_less_often() -> None:
    table = replace(CLOSED, measured_seconds_ago=60)
    assert table.should_measure(interval_seconds=30)
    assert not replace(table, size_bytes=100 * GIB).should_measure(interval_seconds=30)
