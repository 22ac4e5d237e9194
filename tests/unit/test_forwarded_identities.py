"""The bounds of the identities that relaying nodes forward."""

import uuid
from types import SimpleNamespace

import pytest
from django.test import override_settings

from scalable.domain.errors import TooManyRequests, Unauthenticated
from scalable.services.access import relays

LEADER_ID = uuid.uuid4()
PATH = "public/default/orders/s"


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    replaced = SimpleNamespace(time=lambda: 0.0)
    monkeypatch.setattr(relays, "time", replaced)
    return replaced


def sign(at_seconds: float = 0) -> str:
    return relays.sign(
        relays.ForwardedIdentity(
            leader_id=LEADER_ID, path=PATH, address="", certificate=None, issued_at_seconds=at_seconds
        )
    )


def test_full_memory_refuses_new_identities_until_old_ones_expire(
    clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relays, "MAX_USED", 1)
    verifier = relays.Verifier()
    verifier.use(sign(), node_id=LEADER_ID, path=PATH)

    clock.time = lambda: relays.VALID_SECONDS
    with pytest.raises(TooManyRequests):
        verifier.use(sign(clock.time()), node_id=LEADER_ID, path=PATH)

    clock.time = lambda: relays.VALID_SECONDS + 1
    verifier.use(sign(clock.time()), node_id=LEADER_ID, path=PATH)


def test_identity_from_the_future_is_refused() -> None:
    with pytest.raises(Unauthenticated, match="clocks differ"):
        relays.Verifier().read(sign(relays.VALID_SECONDS + 1), node_id=LEADER_ID)


def test_fallback_secret_is_accepted_during_a_rotation() -> None:
    with override_settings(SCALABLE_TOKEN_SECRET="old"):
        signed = sign()
    with override_settings(SCALABLE_TOKEN_SECRET_FALLBACK="old"):
        assert relays.Verifier().read(signed, node_id=LEADER_ID).path == PATH
