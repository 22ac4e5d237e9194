"""The asynchronous face of `Admin`: the same operations, awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from scalable.client.admin.client import Admin
from scalable.client.connection import Urls

MAX_CALLS = 16
"""So many calls of one client run at a time; a split or merge that is waited for takes one of them."""

_Given = ParamSpec("_Given")
_Answer = TypeVar("_Answer")


def _awaited(
    operation: Callable[Concatenate[Admin, _Given], _Answer],
) -> Callable[Concatenate[AsyncAdmin, _Given], Coroutine[Any, Any, _Answer]]:
    @wraps(operation)
    async def call(self: AsyncAdmin, /, *given: _Given.args, **named: _Given.kwargs) -> _Answer:
        return await self._run(partial(operation, self._admin, *given, **named))

    return call


class AsyncAdmin:
    """REST client for code with an event loop; every operation and error is that of `Admin`."""

    def __init__(self, url: Urls, token: str, *, timeout_seconds: float = 40.0) -> None:
        self._admin = Admin(url, token, timeout_seconds=timeout_seconds)
        self._threads = ThreadPoolExecutor(MAX_CALLS, thread_name_prefix="scalable-admin")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections, once the calls that run have ended."""
        await self._run(self._admin.close)
        self._threads.shutdown(wait=False)

    async def _run(self, call: Callable[[], _Answer]) -> _Answer:
        return await asyncio.get_running_loop().run_in_executor(self._threads, call)

    create_topic = _awaited(Admin.create_topic)
    get_topic = _awaited(Admin.get_topic)
    set_properties = _awaited(Admin.set_properties)
    get_properties = _awaited(Admin.get_properties)
    list_topics = _awaited(Admin.list_topics)
    delete_topic = _awaited(Admin.delete_topic)
    create_namespace = _awaited(Admin.create_namespace)
    delete_namespace = _awaited(Admin.delete_namespace)
    set_namespace_lifetimes = _awaited(Admin.set_namespace_lifetimes)
    set_lifetimes = _awaited(Admin.set_lifetimes)
    lifetimes = _awaited(Admin.lifetimes)
    split = _awaited(Admin.split)
    merge = _awaited(Admin.merge)
    rebucket = _awaited(Admin.rebucket)
    list_operations = _awaited(Admin.list_operations)
    get_operation = _awaited(Admin.get_operation)
    abort_operation = _awaited(Admin.abort_operation)
    set_policy = _awaited(Admin.set_policy)
    get_policy = _awaited(Admin.get_policy)
    remove_policy = _awaited(Admin.remove_policy)
    get_effective_policy = _awaited(Admin.get_effective_policy)
    list_decisions = _awaited(Admin.list_decisions)
    preview_decision = _awaited(Admin.preview_decision)
    get_loads = _awaited(Admin.get_loads)
    get_load_history = _awaited(Admin.get_load_history)
    get_positions = _awaited(Admin.get_positions)
    read_batches = _awaited(Admin.read_batches)
    report_loads = _awaited(Admin.report_loads)
    report_load_history = _awaited(Admin.report_load_history)
    create_subscription = _awaited(Admin.create_subscription)
    list_subscriptions = _awaited(Admin.list_subscriptions)
    get_subscription = _awaited(Admin.get_subscription)
    delete_subscription = _awaited(Admin.delete_subscription)
    get_assignments = _awaited(Admin.get_assignments)
    seek = _awaited(Admin.seek)
    clear_backlog = _awaited(Admin.clear_backlog)
    skip = _awaited(Admin.skip)
    peek = _awaited(Admin.peek)
    get_stats = _awaited(Admin.get_stats)
    get_tenant_permissions = _awaited(Admin.get_tenant_permissions)
    grant_on_tenant = _awaited(Admin.grant_on_tenant)
    revoke_on_tenant = _awaited(Admin.revoke_on_tenant)
    get_namespace_permissions = _awaited(Admin.get_namespace_permissions)
    grant_on_namespace = _awaited(Admin.grant_on_namespace)
    revoke_on_namespace = _awaited(Admin.revoke_on_namespace)
    get_topic_permissions = _awaited(Admin.get_topic_permissions)
    grant_on_topic = _awaited(Admin.grant_on_topic)
    revoke_on_topic = _awaited(Admin.revoke_on_topic)
    mint_token = _awaited(Admin.mint_token)
    list_tokens = _awaited(Admin.list_tokens)
    revoke_token = _awaited(Admin.revoke_token)
    list_audit_events = _awaited(Admin.list_audit_events)
    start_job = _awaited(Admin.start_job)
    list_jobs = _awaited(Admin.list_jobs)
    get_job = _awaited(Admin.get_job)
    cancel_job = _awaited(Admin.cancel_job)
    get_job_file = _awaited(Admin.get_job_file)
    locate = _awaited(Admin.locate)
    get_lineage = _awaited(Admin.get_lineage)
    list_pruned_segments = _awaited(Admin.list_pruned_segments)
    get_segment_stats = _awaited(Admin.get_segment_stats)
    preview_split = _awaited(Admin.preview_split)
    preview_merge = _awaited(Admin.preview_merge)
    preview_rebucket = _awaited(Admin.preview_rebucket)
    merge_pair = _awaited(Admin.merge_pair)
    retry_operation = _awaited(Admin.retry_operation)
    migrate = _awaited(Admin.migrate)
    list_tenants = _awaited(Admin.list_tenants)
    get_tenant = _awaited(Admin.get_tenant)
    create_tenant = _awaited(Admin.create_tenant)
    update_tenant = _awaited(Admin.update_tenant)
    delete_tenant = _awaited(Admin.delete_tenant)
    list_namespaces = _awaited(Admin.list_namespaces)
    get_namespace = _awaited(Admin.get_namespace)
    namespace_lifetimes = _awaited(Admin.namespace_lifetimes)
    remove_namespace_lifetimes = _awaited(Admin.remove_namespace_lifetimes)
    remove_lifetimes = _awaited(Admin.remove_lifetimes)
    get_effective_namespace_policy = _awaited(Admin.get_effective_namespace_policy)
    get_namespace_policy = _awaited(Admin.get_namespace_policy)
    set_namespace_policy = _awaited(Admin.set_namespace_policy)
    remove_namespace_policy = _awaited(Admin.remove_namespace_policy)
    list_topic_summaries = _awaited(Admin.list_topic_summaries)
    list_nodes = _awaited(Admin.list_nodes)
    list_led_topics = _awaited(Admin.list_led_topics)
    get_metrics = _awaited(Admin.get_metrics)
    ensure_segment = _awaited(Admin.ensure_segment)
    terminate_segment = _awaited(Admin.terminate_segment)
    delete_segment = _awaited(Admin.delete_segment)
    ensure_segment_cursor = _awaited(Admin.ensure_segment_cursor)
    delete_segment_cursor = _awaited(Admin.delete_segment_cursor)
    get_segment_backlog = _awaited(Admin.get_segment_backlog)
    seek_segment = _awaited(Admin.seek_segment)
    clear_segment_backlog = _awaited(Admin.clear_segment_backlog)
