"""The company's topics, applications and messages."""

import random
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Literal
from uuid import UUID

STAGES = ("prod", "staging")
EVENTS = ("created", "updated", "confirmed", "cancelled", "archived")
ENTITIES = {
    "commerce/checkout": ("order", "payment", "cart", "coupon", "session"),
    "commerce/catalog": ("product", "price", "review"),
    "finance/billing": ("invoice", "refund", "payout", "ledger-entry"),
    "logistics/shipping": ("shipment", "parcel", "return"),
}
"""By tenant and team. A team has a namespace for each stage, with a topic for each entity and event."""

ORDERS = "commerce/checkout-prod/order-created.v1"
"""It has three versions of a schema, and dead letters. It scales with its load."""
OLD_TOPIC = "commerce/checkout-prod/order-updated.v1"
"""It has a month of splits and merges."""
LIMITED_TOPIC = "commerce/checkout-prod/payment-created.v1"
"""Its load needs more segments than its policy allows."""
AVRO_TOPIC = "finance/billing-prod/invoice-archived.v1"
RATES = {
    ORDERS: 50,
    OLD_TOPIC: 12,
    LIMITED_TOPIC: 20,
    "commerce/checkout-staging/order-created.v1": 1,
    "commerce/catalog-prod/price-updated.v1": 8,
    "logistics/shipping-prod/parcel-updated.v1": 5,
}
"""The topics with live traffic, and their mean messages per second."""
CUSTOMERS = 200


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic. Its team and stage are also its properties."""

    namespace: str
    name: str
    team: str
    stage: str

    @property
    def path(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def is_unused(self) -> bool:
        return self.name.startswith(("coupon-", "return-archived"))


TOPICS = tuple(
    Topic(f"{owner}-{stage}", f"{entity}-{event}.v1", team=owner.partition("/")[2], stage=stage)
    for owner, entities in ENTITIES.items()
    for stage in STAGES
    for entity in entities
    for event in EVENTS
)
NAMESPACES = tuple(dict.fromkeys(topic.namespace for topic in TOPICS))
TENANTS = tuple(dict.fromkeys(owner.partition("/")[0] for owner in ENTITIES))


@dataclass(frozen=True, slots=True)
class Application:
    """A subscription name on all topics that match a pattern. A retired one has no consumers, and lags."""

    name: str
    patterns: tuple[str, ...]
    kind: Literal["STREAM", "QUEUE"] = "STREAM"
    is_retired: bool = False

    @property
    def topics(self) -> list[str]:
        return [
            topic.path
            for topic in TOPICS
            if any(fnmatchcase(topic.path, pattern) for pattern in self.patterns)
        ]


MAILER = Application("email-sender", ("*/order-c*", "*/shipment-created.v1"), kind="QUEUE")
APPLICATIONS = (
    Application("billing-service", ("*/order-[cu]*", "*/payment-c*", "*/invoice-c*", "*/refund-created.v1")),
    Application("search-indexer", ("*/product-*", "*/price-updated.v1")),
    Application("fraud-check", ("*-prod/payment-c*",)),
    Application("parcel-tracker", ("*/parcel-*",)),
    Application(
        "legacy-export", ("*/checkout-prod/order-*", "*/checkout-prod/cart-created.v1"), is_retired=True
    ),
    MAILER,
)

FAILURES = {
    "SMTPRecipientsRefused: 550 The mailbox does not exist": 310,
    "TimeoutError: The template service did not answer in 5 seconds": 160,
    "KeyError: 'locale'": 30,
}
"""Why the mailer has failed on ORDERS, and how often."""


def make_event(topic: str) -> tuple[str, dict[str, Any]]:
    """Return the key and the value of a message. As usual, the business fields come after an envelope."""
    customer = f"customer-{random.randrange(CUSTOMERS)}"
    data = {
        "orderId": random.randrange(10**8, 10**9),
        "customer": {"id": customer, "country": random.choice(("DE", "FR", "NL", "US"))},
        "total": round(random.lognormvariate(3.8, 0.8), 2),
        "currency": "EUR",
    }
    envelope = {
        "specversion": "1.0",
        "id": str(UUID(int=random.getrandbits(128), version=4)),
        "source": topic.rpartition("/")[0],
        "type": topic.rpartition("/")[2],
    }
    return customer, {**envelope, "data": data}


def make_schema(version: int) -> dict[str, Any]:
    """Return the Avro definition of the events. Versions 1 and 2 each add a field with a default."""
    customer = {
        "type": "record",
        "name": "Customer",
        "fields": [{"name": "id", "type": "string"}, {"name": "country", "type": "string"}],
    }
    fields: list[dict[str, Any]] = [
        {"name": "orderId", "type": "long"},
        {"name": "customer", "type": customer},
        {"name": "total", "type": "double"},
    ]
    additions = [
        {"name": "currency", "type": "string", "default": "EUR"},
        {"name": "coupon", "type": ["null", "string"], "default": None},
    ]

    data = {"type": "record", "name": "Order", "fields": fields + additions[:version]}
    envelope = [{"name": name, "type": "string"} for name in ("specversion", "id", "source", "type")]
    return {"type": "record", "name": "OrderEvent", "fields": [*envelope, {"name": "data", "type": data}]}
