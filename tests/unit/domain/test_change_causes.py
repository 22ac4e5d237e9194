"""Which changes are shown as possible causes of a problem."""

from scalable.domain.configuration.descriptions import describe_event


def test_grant_is_a_possible_cause_only_if_it_takes_something_away() -> None:
    def is_cause(before: list[str] | None, after: list[str]) -> bool:
        change = describe_event(
            "grant.set",
            "acme/shop/permissions/viewer",
            at_ms=0,
            actor="admin",
            before=before and {"actions": before},
            after={"actions": after},
            may_read_audit=True,
        )
        return bool(change.may_cause)

    assert not is_cause(None, ["lookup"])
    assert not is_cause(["lookup"], ["lookup", "read"])
    assert is_cause(["consume"], ["lookup"])
