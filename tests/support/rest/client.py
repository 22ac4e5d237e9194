"""An in-process REST client, and a test topic with a segment in every state."""

import json
from dataclasses import dataclass
from typing import Any

from django.apps import apps
from django.db import connection
from django.test import Client

from scalable.domain.keyspace import HashRange
from scalable.services.access import authorization
from scalable.services.operations import executor

ROOT = "/admin/v2/scalable"
NAMESPACE = f"{ROOT}/public/default"


class Rest:
    """Calls endpoints as one role. Bodies other than bytes are encoded as JSON."""

    def __init__(self, role: str | None = "admin", *, token: str | None = None) -> None:
        bearer = token or (authorization.mint_token(role=role) if role else None)
        self._headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
        self._client = Client(enforce_csrf_checks=True)

    def call(self, method: str, path: str, body: object = None, **headers: str) -> Any:
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        sent = {"Content-Type": "application/json", **self._headers, **names}
        return self._client.generic(method, path, data, sent.pop("Content-Type"), headers=sent)

    def json(self, path: str, **headers: str) -> Any:
        """GET a path, assert success and return the JSON body."""
        response = self.call("GET", path, **headers)
        assert response.status_code == 200, response.content
        return response.json()

    def error(self, method: str, path: str, body: object = None, **headers: str) -> tuple[int, str]:
        """Assert that the response has the standard error format, and return its status and code."""
        response = self.call(method, path, body, **headers)
        rejection = response.json()
        assert set(rejection) == {"reason", "code", "fields", "hint"}, response.content
        assert rejection["reason"]
        assert rejection["hint"]
        assert "{" not in rejection["hint"]
        return response.status_code, rejection["code"]


@dataclass(frozen=True)
class Orders:
    """A topic with a sealed segment, a claimed one, one that is a single hash wide, and unclaimed ones."""

    path: str
    sealed: int
    claimed: int
    narrow: int
    free: int
    operation_id: str
    finished_operation_id: str
    epoch: int


def drive(operation_id: str) -> None:
    """Run an operation in this thread instead of on a worker."""
    executor.drive_operation(operation_id=operation_id, runner="test")


def complete_operation(rest: Rest, path: str, body: object = None) -> dict[str, Any]:
    """Request a layout change, run it to completion and return the operation."""
    operation = rest.call("POST", path, body, Prefer="respond-async").json()
    drive(operation["operationId"])
    done: dict[str, Any] = rest.json(
        f"{path.partition('/orders')[0]}/orders/operations/{operation['operationId']}"
    )
    assert done["outcome"] == "SUCCEEDED", done
    return done


def make_orders(rest: Rest) -> Orders:
    path = f"{NAMESPACE}/orders"
    assert rest.call("PUT", f"{path}?numInitialSegments=4").status_code == 204
    first_start = HashRange(0, 65535).parts(4)[0].start
    finished = complete_operation(rest, f"{path}/split/0", {"boundaries": [first_start + 1]})
    claimed = rest.call("POST", f"{path}/split/3", Prefer="respond-async").json()
    return Orders(
        path=path,
        sealed=0,
        claimed=3,
        narrow=4,
        free=1,
        operation_id=claimed["operationId"],
        finished_operation_id=finished["operationId"],
        epoch=1,
    )


def snapshot_rows() -> list[tuple[str, str]]:
    """Return each row and its table, except audit events, idempotency keys and the clock."""
    tables = [
        model._meta.db_table
        for model in apps.get_app_config("scalable").get_models()
        if model.__name__ not in {"AuditEvent", "Clock", "IdempotentRequest"}
    ]
    with connection.cursor() as cursor:
        cursor.execute(" UNION ALL ".join(f"SELECT '{name}', {name}::text FROM {name}" for name in tables))
        return sorted(cursor.fetchall())
