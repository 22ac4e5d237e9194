from dataclasses import dataclass

from scalable.client import Serializer

TOPIC = "orders"


@dataclass
class OrderPlaced:
    order_id: int
    item: str


SERIALIZER = Serializer.json(OrderPlaced)
