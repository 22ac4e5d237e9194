"""Protect and check the topics in Pulsar, and free their space once the backup window has passed."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import TypeVar

from scalable.domain.errors import PulsarNotConfigured, PulsarRefused, PulsarUnavailable, ScalableError
from scalable.storage.pulsar import catalog, losses, payloads
from scalable.storage.pulsar.catalog import Floor
from scalable.storage.pulsar.ledgers import NO_LEDGERS, Ledgers, Position
from scalable.storage.pulsar.namespace import HOLD, TRIM_GUARD, StorageNamespace

logger = logging.getLogger(__name__)

T = TypeVar("T")
MAX_TOPICS = 1_000
MAX_MOVED_BATCHES = 1_000


def sweep(
    namespace: StorageNamespace, *, window_seconds: float, step_seconds: float, move_kept: bool = True
) -> None:
    """Run each step for up to `step_seconds`. Repeated and concurrent sweeps are safe.

    A failing topic does not stop the others. Its error is raised at the end.
    `move_kept` allows payloads to move to the database.
    """
    name = namespace.name
    _require_single_database(namespace)
    catalog.release_connection()
    catalog.mark_unused(name, namespace.list_topics())

    trimmed = catalog.find_trimmed(name, window_seconds=window_seconds, limit=MAX_TOPICS)
    errors = _run(partial(_raise_floor, namespace, move_kept=move_kept), trimmed, step_seconds)
    for floor in catalog.find_floors(name, age_seconds=window_seconds, limit=MAX_TOPICS):
        catalog.release(floor)

    urgent = catalog.find_urgent(name, limit=MAX_TOPICS)
    errors += _run(partial(_visit, namespace), urgent, step_seconds)

    unused = catalog.find_unused(name, age_seconds=window_seconds, limit=MAX_TOPICS)
    errors += _run(partial(_delete, namespace), unused, step_seconds)

    waiting = catalog.find_least_recently_visited(name, limit=MAX_TOPICS)
    errors += _run(partial(_visit, namespace), waiting, step_seconds)

    if errors:
        raise errors[0]


def _require_single_database(namespace: StorageNamespace) -> None:
    """Restart the backup window and raise PulsarNotConfigured if a copy of this database sweeps too.

    After a restart or a restore, the previous timeline's mark predates this timeline. A later mark can only
    come from a database that runs at the same time.
    """
    sweeper = catalog.identify_sweeper()
    catalog.release_connection()

    key = f"scalable-sweeper-{sweeper.lineage_id}"
    mark = namespace.read_property(key) or "0:0"
    timeline, marked_at_us = map(int, mark.split(":"))
    if timeline == sweeper.timeline:
        return

    is_shared = marked_at_us > sweeper.timeline
    if is_shared:
        catalog.restart_backup_window()
        catalog.release_connection()

    namespace.write_property(key, f"{sweeper.timeline}:{sweeper.now_us}")
    if is_shared:
        raise PulsarNotConfigured(
            problem=f"two copies of this database use {namespace.name}, so neither frees space. "
            "Stop one of them, or run `manage.py detach_installation` on it"
        )


def _run(step: Callable[[T], None], items: Sequence[T], seconds: float) -> list[ScalableError]:
    errors: list[ScalableError] = []
    deadline = monotonic() + seconds

    for item in items:
        catalog.release_connection()
        try:
            step(item)
        except (PulsarRefused, PulsarUnavailable) as error:
            logger.warning("Could not sweep %s: %s", item, error)
            errors.append(error)
        if monotonic() >= deadline:
            break
    return errors


def _raise_floor(namespace: StorageNamespace, topic: str, *, move_kept: bool) -> None:
    if move_kept:
        _move_kept(topic)
        catalog.release_connection()
    ledgers = namespace.read_ledgers(topic) or NO_LEDGERS
    catalog.raise_floor(Floor(topic, *ledgers.end))


def _move_kept(topic: str) -> None:
    """Move kept batches to the database. Pulsar frees only a prefix, so each would hold all later entries."""
    locations = catalog.find_kept(topic, limit=MAX_MOVED_BATCHES)
    for location, payload in payloads.download(locations).items():
        if isinstance(payload, bytes):
            catalog.store_inline(location, payload)
        else:
            logger.warning("Could not move a kept batch out of %s: %s", topic, payload.problem)


def _visit(namespace: StorageNamespace, topic: str) -> None:
    """Record what a topic has lost, and bring it into its intended state from whichever it is in."""
    released = catalog.start_visit(topic)
    if released is None:
        return

    referenced_end = losses.read_referenced_end(topic)
    catalog.release_connection()
    ledgers = namespace.read_ledgers(topic)

    gaps = (ledgers or NO_LEDGERS).find_gaps(referenced_end) if referenced_end else []
    losses.record(topic, losses.measure(topic, gaps))
    catalog.release_connection()

    if ledgers is not None:
        _protect_and_free(namespace, topic, ledgers, released)
    catalog.set_urgent(topic, False)


def _protect_and_free(namespace: StorageNamespace, topic: str, ledgers: Ledgers, released: Position) -> None:
    has_policies = namespace.protect(topic)
    _place_hold(namespace, topic, ledgers, released)

    # Without topic-level policies, Pulsar deletes the ledgers before `hold` by itself.
    if has_policies and ledgers.can_free_before(released):
        catalog.set_urgent(topic, True)  # If this sweep dies, the next one restores the retention first.
        catalog.release_connection()
        namespace.trim(topic, released)
    elif TRIM_GUARD in ledgers.subscriptions:
        namespace.remove_trim_guard(topic)


def _place_hold(namespace: StorageNamespace, topic: str, ledgers: Ledgers, released: Position) -> None:
    hold = ledgers.subscriptions.get(HOLD)
    if hold is not None and ledgers.count_before(hold) == ledgers.count_before(released):
        return

    if hold is None or hold > released:
        logger.warning("Restoring subscription `%s` of %s, which was deleted or moved", HOLD, topic)
    namespace.hold_from(topic, released)


def _delete(namespace: StorageNamespace, topic: str) -> None:
    namespace.delete_topic(topic)
    catalog.delete(topic)
