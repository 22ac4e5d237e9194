"""Move segments between multi-topic consumers until each owns about the same number across all topics."""

from django.conf import settings
from django.db import transaction

from scalable.domain.subscriptions.balance import Transfer, plan_transfers
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.groups import list_groups
from scalable.services.subscriptions.reconcile import AssignmentPlan, apply_plans

MAX_TRANSFERS = 200
"""The most handovers that one call starts for a group of subscriptions with the same name."""


def balance_groups() -> None:
    """Start the next handovers. Several nodes may call this concurrently."""
    for group in list_groups():
        for transfer in plan_transfers(group.counts)[:MAX_TRANSFERS]:
            if not _start_handover(transfer, group.generations[transfer.subscription_id]):
                break


@transaction.atomic
def _start_handover(transfer: Transfer, generation: int) -> bool:
    """Start a transfer. Return False if the subscription has changed since it was planned."""
    locked = metadata.lock_many([transfer.subscription_id])
    consumers = metadata.consumers(transfer.subscription_id)
    if not locked or locked[0].generation != generation or transfer.target not in consumers:
        return False
    known = metadata.ownerships(transfer.subscription_id)
    keys = [key for key, owned in known.owned.items() if (owned.next_owner or owned.owner) == transfer.source]
    if not keys:  # Retention pruned the segment.
        return False
    key = max(keys)
    moved = known.owned[key].reassigned_to(
        transfer.target,
        consumers,
        now_ms=milliseconds(database_now()),
        hand_over_ms=round(settings.SCALABLE_HANDOVER_SECONDS * 1000),
    )
    layout = metadata.read_layout(locked[0].incarnation)
    return apply_plans([AssignmentPlan(locked[0], layout, known, {key: moved}, known.drained)])
