"""The history from which a failover's replay time is computed."""

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.failover import MAX_ADVANCES, Advance, add_advance, find_replay_time

TIMES = st.integers(0, 10**6)


@given(st.lists(st.builds(Advance, TIMES, TIMES), min_size=MAX_ADVANCES, max_size=2 * MAX_ADVANCES), TIMES)
def test_bounded_history_never_replays_less(advances: list[Advance], complete_at_ms: int) -> None:
    history: list[Advance] = []
    for advance in advances:
        history = add_advance(history, advance)

    exact_ms = find_replay_time(advances, complete_at_ms=complete_at_ms, backlog_from_ms=10**7)
    bounded_ms = find_replay_time(history, complete_at_ms=complete_at_ms, backlog_from_ms=10**7)
    assert len(history) <= MAX_ADVANCES
    assert (bounded_ms or 0) <= (exact_ms or 0)


def test_recent_history_stays_precise_after_hours() -> None:
    now_ms = 3 * 3_600_000
    history: list[Advance] = []
    for at_ms in range(0, now_ms + 1, 2_000):
        history = add_advance(history, Advance(at_ms, at_ms))

    replay_ms = find_replay_time(history, complete_at_ms=now_ms - 60_000, backlog_from_ms=None)
    assert replay_ms is not None
    assert now_ms - 90_000 <= replay_ms <= now_ms - 60_000
