"""Preview or apply a list of changes."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from time import monotonic

from django.db import transaction
from msgspec import UNSET

from scalable.domain.access import Subject
from scalable.domain.configuration.changes import (
    MAX_CHANGES,
    Address,
    Change,
    Configuration,
    Status,
    order_safely,
)
from scalable.domain.configuration.settings import EXCLUSIVE, GRANT, NEW_SUBSCRIPTION
from scalable.domain.effects import Effect
from scalable.domain.errors import (
    AlreadyExists,
    ChangeConflict,
    ChangeHarmful,
    InvalidParameter,
    ScalableError,
    TopicDeleted,
    TopicExists,
)
from scalable.domain.names import TopicName
from scalable.services import audit, preconditions
from scalable.services.configuration import checks, in_pulsar, setters
from scalable.services.configuration.conflicts import explain_conflict, find_cause
from scalable.services.configuration.settings import read_values
from scalable.services.effects.preview import find_effects

APPLY_ACTION = "configuration.apply"
MAX_EXPLAINED_CONFLICTS = 20
SECONDS_PER_CALL = 15.0
"""The time limit for applying a list. It is shorter than the clients' request timeout."""


@dataclass(slots=True)
class Outcome:
    """What one change does or did. Unless it conflicts, `change` expects the state that was found."""

    change: Change
    status: Status
    old_text: str
    new_text: str
    effects: Sequence[Effect] = ()
    changed_by: str | None = None
    """Who has caused a conflict, if that is known."""

    @property
    def is_harmful(self) -> bool:
        return any(effect.is_harmful for effect in self.effects)


@dataclass(frozen=True, slots=True)
class Report:
    """The outcomes in the order of the request, and the error at which applying them stopped."""

    outcomes: Sequence[Outcome]
    error: ScalableError | None = None


def preview(*, changes: Sequence[Change], subject: Subject, is_observer: bool = False) -> Report:
    """Return what a list would do. Raises what the endpoint of an invalid or forbidden change raises.

    An observer asks what the list would do if an administrator applied it, and needs only to look it up.
    """
    outcomes, before, after = _prepare(changes, subject, is_observer=is_observer)
    _count_effects(outcomes, before, after, subject)

    conflicts = [outcome for outcome in outcomes if outcome.status == "conflict" and not is_observer]
    for outcome in conflicts[:MAX_EXPLAINED_CONFLICTS]:
        if event := find_cause(outcome.change, before):
            outcome.changed_by = preconditions.name_actor(event)
    return Report(outcomes)


def apply(*, changes: Sequence[Change], subject: Subject, allow_disruption: bool = False) -> Report:
    """Make the changes in a safe order, until one fails or the time is up. Another call makes the rest.

    Raises ChangeConflict, ChangeHarmful or an error of `preview`, and then has changed nothing.
    """
    deadline = monotonic() + SECONDS_PER_CALL
    outcomes, before, after = _prepare(changes, subject)
    for index, outcome in enumerate(outcomes):
        if outcome.status == "conflict":
            with blame(index):
                raise explain_conflict(outcome.change, before)

    _count_effects(outcomes, before, after, subject)
    if not allow_disruption:
        _refuse_harm(outcomes)

    indexes = {outcome.change.address: index for index, outcome in enumerate(outcomes)}
    pending = [outcome.change for outcome in outcomes if outcome.status == "pending"]
    for change in order_safely(pending, before, after):
        index = indexes[change.address]
        try:
            with blame(index):
                outcomes[index].status = _apply_one(change, pending, subject)
        except ScalableError as error:
            outcomes[index].status = "conflict" if isinstance(error, ChangeConflict) else "failed"
            audit.record_denied(action=APPLY_ACTION, target=str(change.scope), outcome=error.code)
            return Report(outcomes, error)

        if monotonic() >= deadline:
            break
    return Report(outcomes)


@contextmanager
def blame(index: int) -> Iterator[None]:
    """Add a change's position in its list to the errors of this block."""
    try:
        yield
    except ScalableError as error:
        error.fields["changeIndex"] = index
        raise


def _prepare(
    changes: Sequence[Change], subject: Subject, *, is_observer: bool = False
) -> tuple[list[Outcome], Configuration, Configuration]:
    """Check the whole list. Return its outcomes, and the states before and after it."""
    if len(changes) > MAX_CHANGES:
        problem = f"make at most {MAX_CHANGES:,} changes at a time"
        raise InvalidParameter(parameter="changes", value=len(changes), problem=problem)

    valid: dict[Address, Change] = {}
    for index, change in enumerate(changes):
        with blame(index):
            checks.authorize(change, subject, is_observer=is_observer)
            if change.address in valid:
                raise InvalidParameter(parameter="changes", value=str(change), problem="it is listed twice")
            valid[change.address] = change.validated()

    before = read_values(valid)
    valid = {address: change.merged(before.get(address)) for address, change in valid.items()}
    after = before.after(valid.values())

    outcomes = []
    for index, (address, change) in enumerate(valid.items()):
        with blame(index):
            checks.check(change, subject, before, after, is_observer=is_observer)
        status = before.judge(change)
        expecting = change if status == "conflict" else _expect(change, before)
        outcomes.append(Outcome(expecting, status, before.describe(address), after.describe(address)))
    return outcomes, before, after


def _expect(change: Change, present: Configuration) -> Change:
    """Make a change conflict with any other that is made from now on."""
    if isinstance(change.scope, TopicName):
        change = replace(change, incarnation=present.ids.get(change.scope))

    if change.subscription is None:
        has_target = change.scope in present.ids or change.setting is GRANT
    else:
        has_target = bool(present.get(change.address._replace(setting=NEW_SUBSCRIPTION)))

    # A target that the list creates may start with values of its own, as a dead-letter topic does.
    is_known = has_target and not change.is_creation
    return replace(change, old=present.get(change.address) if is_known else UNSET)


def _count_effects(
    outcomes: Sequence[Outcome], before: Configuration, after: Configuration, subject: Subject
) -> None:
    pending = [outcome for outcome in outcomes if outcome.status == "pending"]
    remote = [outcome for outcome in pending if in_pulsar.is_for_pulsar(outcome.change)]
    local = [outcome for outcome in pending if not in_pulsar.is_for_pulsar(outcome.change)]

    found = [
        *in_pulsar.find_effects([outcome.change for outcome in remote], before, after),
        *find_effects(changes=[outcome.change for outcome in local], subject=subject),
    ]
    for outcome, effects in zip([*remote, *local], found, strict=True):
        outcome.effects = effects


def _refuse_harm(outcomes: Sequence[Outcome]) -> None:
    for index, outcome in enumerate(outcomes):
        for effect in outcome.effects:
            if effect.is_harmful:
                with blame(index):
                    raise ChangeHarmful(change=str(outcome.change), effect=effect.description)


def _apply_one(change: Change, pending: Sequence[Change], subject: Subject) -> Status:
    if in_pulsar.is_for_pulsar(change):
        in_pulsar.write(change, pending, subject)
        return "applied"

    # A creation checks its preconditions itself, in its own transaction. If it has lost a race, the path
    # below finds out what that means.
    if change.is_creation and change.epoch is None:
        with suppress(TopicExists, AlreadyExists, TopicDeleted):
            setters.write(change, subject)
            return "applied"

    with transaction.atomic():
        setters.lock(change)
        present = read_values([change.address])
        change = change.merged(present.get(change.address))

        status = present.judge(change)
        if status == "conflict":
            raise explain_conflict(change, present)
        if status == "unchanged":
            return status

        if change.setting is not EXCLUSIVE:
            value = change.setting.complete(change.new, present.get(change.address))
            try:
                setters.write(replace(change, new=value), subject)
            except TopicExists:  # A topic that does not exist cannot be locked.
                return "unchanged"
            return "applied"

    # Joining key ranges reads messages, which must not happen under the topic's lock.
    setters.write(change, subject)
    return "applied"
