"""Store the checkpoint from before a subscription's last move."""

import msgspec

from scalable.domain.subscriptions.undo import LastMove
from scalable.models import Subscription


def read_last_move(subscription_id: int) -> LastMove | None:
    stored = Subscription.objects.filter(pk=subscription_id).values_list("last_move", flat=True).first()
    return msgspec.convert(stored, LastMove, str_keys=True) if stored else None


def write_last_move(subscription_id: int, move: LastMove | None) -> None:
    """The caller holds the subscription lock."""
    Subscription.objects.filter(pk=subscription_id).update(last_move=msgspec.to_builtins(move, str_keys=True))
