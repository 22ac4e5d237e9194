"""Operation phases."""

from scalable.domain.operations import Phase, may_abort


def test_abort_is_allowed_only_before_the_commit() -> None:
    assert [phase for phase in Phase if may_abort(phase)] == [Phase.PLANNED]
