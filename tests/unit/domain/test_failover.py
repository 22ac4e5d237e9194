"""The history from which a failover's replay time is computed."""

from random import Random

from scalable.domain.failover import MAX_ADVANCES, Advance, add_advance, find_replay_time


def test_bounded_history_never_replays_less_even_if_the_clock_jumps() -> None:
    random = Random(1)
    advances = [Advance(1_000 * step + random.randint(-5_000, 5_000), 999 * step) for step in range(300)]
    history: list[Advance] = []
    for advance in advances:
        history = add_advance(history, advance)
    assert len(history) == MAX_ADVANCES

    for complete_at_ms in range(0, 310_000, 700):
        exact_ms = find_replay_time(advances, complete_at_ms=complete_at_ms, backlog_from_ms=10**7)
        bounded_ms = find_replay_time(history, complete_at_ms=complete_at_ms, backlog_from_ms=10**7)
        assert (bounded_ms or 0) <= (exact_ms or 0)


def test_recent_history_stays_precise_after_hours() -> None:
    now_ms = 3 * 3_600_000
    history: list[Advance] = []
    for at_ms in range(0, now_ms + 1, 10_000):
        history = add_advance(history, Advance(at_ms, at_ms))

    replay_ms = find_replay_time(history, complete_at_ms=now_ms - 60_000, backlog_from_ms=None)
    assert replay_ms is not None
    assert now_ms - 100_000 <= replay_ms <= now_ms - 60_000
