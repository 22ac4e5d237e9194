"""The asyncio REST client."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from scalable.client.admin.client import Admin
from scalable.client.cancellation import finish
from scalable.client.credentials import Token, mask
from scalable.client.fork import PerProcess
from scalable.client.nodes import Urls
from scalable.client.threads import DaemonExecutor

MAX_CONCURRENT_REQUESTS = 16
"""The limit on concurrent requests per client, including those waiting for a split or merge."""
CLOSE_GRACE_SECONDS = 5.0

P = ParamSpec("P")
T = TypeVar("T")


class _Call(Generic[T]):
    """A call whose `repr`, unlike that of `partial`, omits the arguments. They may include a password."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function

    def __call__(self) -> T:
        return self._function()


def _to_async(
    operation: Callable[Concatenate[Admin, P], T],
) -> Callable[Concatenate[AsyncAdmin, P], Coroutine[Any, Any, T]]:
    @wraps(operation)
    async def call(self: AsyncAdmin, /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound_operation = _Call(partial(operation, self._admin, *args, **kwargs))
        del args, kwargs  # Error trackers record the variables of this frame.
        return await self._run(bound_operation)

    return call


class AsyncAdmin:
    """The asyncio version of `Admin`, with the same arguments, methods and exceptions.

    Requests run in a thread pool, up to 16 at a time.

    Example:
        ```python
        async with AsyncAdmin() as admin:
            await admin.create_topic("orders", initial_segments=2)
        ```
    """

    def __init__(
        self,
        url: Urls | None = None,
        token: Token | None = None,
        *,
        timeout_seconds: float = 40.0,
        retry_timeout_seconds: float = 0.0,
    ) -> None:
        token = mask(token)
        self._admin = Admin(
            url, token, timeout_seconds=timeout_seconds, retry_timeout_seconds=retry_timeout_seconds
        )
        self._threads = PerProcess(lambda: DaemonExecutor(MAX_CONCURRENT_REQUESTS, "scalable-admin"))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections."""
        # The call waits for a thread while all of them are busy.
        await finish(self._run(self._admin.close), grace_seconds=CLOSE_GRACE_SECONDS)

    def if_unchanged(self) -> AbstractContextManager[None]:
        """Like `Admin.if_unchanged`. Use it in a plain `with` statement."""
        return self._admin.if_unchanged()

    async def _run(self, call: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads.get(), copy_context().run, call)

    create_topic = _to_async(Admin.create_topic)
    get_topic = _to_async(Admin.get_topic)
    set_properties = _to_async(Admin.set_properties)
    get_properties = _to_async(Admin.get_properties)
    list_topics = _to_async(Admin.list_topics)
    delete_topic = _to_async(Admin.delete_topic)
    create_namespace = _to_async(Admin.create_namespace)
    delete_namespace = _to_async(Admin.delete_namespace)
    get_auto_creation = _to_async(Admin.get_auto_creation)
    set_auto_creation = _to_async(Admin.set_auto_creation)
    get_deduplication = _to_async(Admin.get_deduplication)
    set_deduplication = _to_async(Admin.set_deduplication)
    list_setting_declarations = _to_async(Admin.list_setting_declarations)
    get_settings = _to_async(Admin.get_settings)
    preview_changes = _to_async(Admin.preview_changes)
    apply_changes = _to_async(Admin.apply_changes)
    list_topic_changes = _to_async(Admin.list_topic_changes)
    get_retention = _to_async(Admin.get_retention)
    set_retention = _to_async(Admin.set_retention)
    remove_retention = _to_async(Admin.remove_retention)
    get_load_map = _to_async(Admin.get_load_map)
    explain_segment = _to_async(Admin.explain_segment)
    get_split_points = _to_async(Admin.get_split_points)
    get_backlogs = _to_async(Admin.get_backlogs)
    get_stats_summary = _to_async(Admin.get_stats_summary)
    get_stats_history = _to_async(Admin.get_stats_history)
    get_cluster_stats = _to_async(Admin.get_cluster_stats)
    get_cluster_stats_history = _to_async(Admin.get_cluster_stats_history)
    list_writers = _to_async(Admin.list_writers)
    list_applications = _to_async(Admin.list_applications)
    search_subscriptions = _to_async(Admin.search_subscriptions)
    get_installation = _to_async(Admin.get_installation)
    set_peer = _to_async(Admin.set_peer)
    list_peers = _to_async(Admin.list_peers)
    get_peer = _to_async(Admin.get_peer)
    delete_peer = _to_async(Admin.delete_peer)
    enable_replication = _to_async(Admin.enable_replication)
    pause_replication = _to_async(Admin.pause_replication)
    resume_replication = _to_async(Admin.resume_replication)
    remove_replication = _to_async(Admin.remove_replication)
    rebind_replication_source = _to_async(Admin.rebind_replication_source)
    acknowledge_replication_gaps = _to_async(Admin.acknowledge_replication_gaps)
    get_replication = _to_async(Admin.get_replication)
    check_failover = _to_async(Admin.check_failover)
    forget_replication_source = _to_async(Admin.forget_replication_source)
    get_config_schema = _to_async(Admin.get_config_schema)
    export_config = _to_async(Admin.export_config)
    plan_config = _to_async(Admin.plan_config)
    apply_config = _to_async(Admin.apply_config)
    get_limits = _to_async(Admin.get_limits)
    set_limits = _to_async(Admin.set_limits)
    remove_limits = _to_async(Admin.remove_limits)
    pause_writes = _to_async(Admin.pause_writes)
    resume_writes = _to_async(Admin.resume_writes)
    list_write_pauses = _to_async(Admin.list_write_pauses)
    get_quota = _to_async(Admin.get_quota)
    set_quota = _to_async(Admin.set_quota)
    remove_quota = _to_async(Admin.remove_quota)
    get_namespace_quota = _to_async(Admin.get_namespace_quota)
    get_storage_policy = _to_async(Admin.get_storage_policy)
    get_session_grace = _to_async(Admin.get_session_grace)
    set_session_grace = _to_async(Admin.set_session_grace)
    remove_session_grace = _to_async(Admin.remove_session_grace)
    split = _to_async(Admin.split)
    merge = _to_async(Admin.merge)
    rebucket = _to_async(Admin.rebucket)
    list_operations = _to_async(Admin.list_operations)
    get_operation = _to_async(Admin.get_operation)
    abort_operation = _to_async(Admin.abort_operation)
    set_policy = _to_async(Admin.set_policy)
    get_policy = _to_async(Admin.get_policy)
    remove_policy = _to_async(Admin.remove_policy)
    get_effective_policy = _to_async(Admin.get_effective_policy)
    list_decisions = _to_async(Admin.list_decisions)
    list_annotations = _to_async(Admin.list_annotations)
    list_scaling_windows = _to_async(Admin.list_scaling_windows)
    set_scaling_window = _to_async(Admin.set_scaling_window)
    remove_scaling_window = _to_async(Admin.remove_scaling_window)
    search_decisions = _to_async(Admin.search_decisions)
    search_operations = _to_async(Admin.search_operations)
    simulate_policy = _to_async(Admin.simulate_policy)
    preview_namespace_policy = _to_async(Admin.preview_namespace_policy)
    preview_decision = _to_async(Admin.preview_decision)
    get_loads = _to_async(Admin.get_loads)
    get_load_history = _to_async(Admin.get_load_history)
    get_positions = _to_async(Admin.get_positions)
    verify_checkpoint = _to_async(Admin.verify_checkpoint)
    align_checkpoint = _to_async(Admin.align_checkpoint)
    get_checkpoint_at = _to_async(Admin.get_checkpoint_at)
    find_oldest_unread = _to_async(Admin.find_oldest_unread)
    get_schema = _to_async(Admin.get_schema)
    list_schemas = _to_async(Admin.list_schemas)
    get_schema_history = _to_async(Admin.get_schema_history)
    check_schema = _to_async(Admin.check_schema)
    import_schema_history = _to_async(Admin.import_schema_history)
    register_schema = _to_async(Admin.register_schema)
    delete_schemas = _to_async(Admin.delete_schemas)
    prune_schemas = _to_async(Admin.prune_schemas)
    get_schema_strategy = _to_async(Admin.get_schema_strategy)
    set_schema_strategy = _to_async(Admin.set_schema_strategy)
    list_producers = _to_async(Admin.list_producers)
    delete_producer = _to_async(Admin.delete_producer)
    resend_message = _to_async(Admin.resend_message)
    publish_messages = _to_async(Admin.publish_messages)
    browse_messages = _to_async(Admin.browse_messages)
    inspect_messages = _to_async(Admin.inspect_messages)
    trace_key = _to_async(Admin.trace_key)
    count_failure_reasons = _to_async(Admin.count_failure_reasons)
    discard_dead_letters = _to_async(Admin.discard_dead_letters)
    discard_selected_dead_letters = _to_async(Admin.discard_selected_dead_letters)
    get_hot_keys = _to_async(Admin.get_hot_keys)
    skip_corrupt_batch = _to_async(Admin.skip_corrupt_batch)
    list_lost_batches = _to_async(Admin.list_lost_batches)
    skip_lost_batches = _to_async(Admin.skip_lost_batches)
    read_batches = _to_async(Admin.read_batches)
    report_loads = _to_async(Admin.report_loads)
    claim_reporter_lease = _to_async(Admin.claim_reporter_lease)
    release_reporter_lease = _to_async(Admin.release_reporter_lease)
    report_load_progress = _to_async(Admin.report_load_progress)
    report_load_history = _to_async(Admin.report_load_history)
    create_subscription = _to_async(Admin.create_subscription)
    list_subscriptions = _to_async(Admin.list_subscriptions)
    get_subscription = _to_async(Admin.get_subscription)
    pause_subscription = _to_async(Admin.pause_subscription)
    resume_subscription = _to_async(Admin.resume_subscription)
    set_subscription_exclusive = _to_async(Admin.set_subscription_exclusive)
    set_subscription_roles = _to_async(Admin.set_subscription_roles)
    delete_subscription = _to_async(Admin.delete_subscription)
    get_assignments = _to_async(Admin.get_assignments)
    seek = _to_async(Admin.seek)
    copy_position = _to_async(Admin.copy_position)
    disconnect_consumer = _to_async(Admin.disconnect_consumer)
    hold_checkpoint = _to_async(Admin.hold_checkpoint)
    get_subscription_replication = _to_async(Admin.get_subscription_replication)
    enable_subscription_replication = _to_async(Admin.enable_subscription_replication)
    disable_subscription_replication = _to_async(Admin.disable_subscription_replication)
    export_checkpoint = _to_async(Admin.export_checkpoint)
    import_checkpoint = _to_async(Admin.import_checkpoint)
    clear_backlog = _to_async(Admin.clear_backlog)
    undo_seek = _to_async(Admin.undo_seek)
    skip = _to_async(Admin.skip)
    create_dead_letter_topic = _to_async(Admin.create_dead_letter_topic)
    redrive = _to_async(Admin.redrive)
    redrive_by_reason = _to_async(Admin.redrive_by_reason)
    redrive_selected = _to_async(Admin.redrive_selected)
    peek = _to_async(Admin.peek)
    list_blocked_keys = _to_async(Admin.list_blocked_keys)
    retry_blocked_keys = _to_async(Admin.retry_blocked_keys)
    release_blocked_key = _to_async(Admin.release_blocked_key)
    list_queue_jobs = _to_async(Admin.list_queue_jobs)
    run_queue_jobs = _to_async(Admin.run_queue_jobs)
    cancel_queue_jobs = _to_async(Admin.cancel_queue_jobs)
    dead_letter_queue_jobs = _to_async(Admin.dead_letter_queue_jobs)
    dead_letter_blocked_key = _to_async(Admin.dead_letter_blocked_key)
    get_stats = _to_async(Admin.get_stats)
    get_tenant_permissions = _to_async(Admin.get_tenant_permissions)
    get_installation_permissions = _to_async(Admin.get_installation_permissions)
    grant_on_installation = _to_async(Admin.grant_on_installation)
    revoke_on_installation = _to_async(Admin.revoke_on_installation)
    grant_on_tenant = _to_async(Admin.grant_on_tenant)
    revoke_on_tenant = _to_async(Admin.revoke_on_tenant)
    get_namespace_permissions = _to_async(Admin.get_namespace_permissions)
    grant_on_namespace = _to_async(Admin.grant_on_namespace)
    revoke_on_namespace = _to_async(Admin.revoke_on_namespace)
    get_topic_permissions = _to_async(Admin.get_topic_permissions)
    grant_on_topic = _to_async(Admin.grant_on_topic)
    revoke_on_topic = _to_async(Admin.revoke_on_topic)
    list_grant_uses = _to_async(Admin.list_grant_uses)
    mint_token = _to_async(Admin.mint_token)
    list_tokens = _to_async(Admin.list_tokens)
    preview_token_revocation = _to_async(Admin.preview_token_revocation)
    revoke_token = _to_async(Admin.revoke_token)
    list_temporary_grants = _to_async(Admin.list_temporary_grants)
    search_grants = _to_async(Admin.search_grants)
    list_users = _to_async(Admin.list_users)
    create_user = _to_async(Admin.create_user)
    update_user = _to_async(Admin.update_user)
    preview_user_change = _to_async(Admin.preview_user_change)
    delete_user = _to_async(Admin.delete_user)
    change_password = _to_async(Admin.change_password)
    list_role_mappings = _to_async(Admin.list_role_mappings)
    set_role_mapping = _to_async(Admin.set_role_mapping)
    preview_mapping_change = _to_async(Admin.preview_mapping_change)
    remove_role_mapping = _to_async(Admin.remove_role_mapping)
    create_webhook = _to_async(Admin.create_webhook)
    update_webhook = _to_async(Admin.update_webhook)
    delete_webhook = _to_async(Admin.delete_webhook)
    list_webhooks = _to_async(Admin.list_webhooks)
    rotate_webhook_secret = _to_async(Admin.rotate_webhook_secret)
    mute_webhook = _to_async(Admin.mute_webhook)
    send_test_notification = _to_async(Admin.send_test_notification)
    list_webhook_deliveries = _to_async(Admin.list_webhook_deliveries)
    list_webhook_origins = _to_async(Admin.list_webhook_origins)
    allow_webhook_origin = _to_async(Admin.allow_webhook_origin)
    remove_webhook_origin = _to_async(Admin.remove_webhook_origin)
    attach_cluster = _to_async(Admin.attach_cluster)
    update_attached_cluster = _to_async(Admin.update_attached_cluster)
    detach_cluster = _to_async(Admin.detach_cluster)
    list_attached_clusters = _to_async(Admin.list_attached_clusters)
    get_attached_cluster = _to_async(Admin.get_attached_cluster)
    get_attachment = _to_async(Admin.get_attachment)
    set_attachment_mode = _to_async(Admin.set_attachment_mode)
    search_classic_topics = _to_async(Admin.search_classic_topics)
    get_classic_topic = _to_async(Admin.get_classic_topic)
    list_audit_events = _to_async(Admin.list_audit_events)
    get_diagnosis = _to_async(Admin.get_diagnosis)
    list_ended_problems = _to_async(Admin.list_ended_problems)
    list_changes = _to_async(Admin.list_changes)
    create_silences = _to_async(Admin.create_silences)
    list_silences = _to_async(Admin.list_silences)
    end_silence = _to_async(Admin.end_silence)
    acknowledge_loss = _to_async(Admin.acknowledge_loss)
    get_thresholds = _to_async(Admin.get_thresholds)
    get_health = _to_async(Admin.get_health)
    report_restart = _to_async(Admin.report_restart)
    list_schedules = _to_async(Admin.list_schedules)
    pause_schedule = _to_async(Admin.pause_schedule)
    resume_schedule = _to_async(Admin.resume_schedule)
    move_topic = _to_async(Admin.move_topic)
    run_schedule = _to_async(Admin.run_schedule)
    start_job = _to_async(Admin.start_job)
    list_jobs = _to_async(Admin.list_jobs)
    get_job = _to_async(Admin.get_job)
    cancel_job = _to_async(Admin.cancel_job)
    get_job_file = _to_async(Admin.get_job_file)
    get_capacity_report = _to_async(Admin.get_capacity_report)
    list_outlooks = _to_async(Admin.list_outlooks)
    export_outlooks = _to_async(Admin.export_outlooks)
    list_usage = _to_async(Admin.list_usage)
    export_usage = _to_async(Admin.export_usage)
    get_period_report = _to_async(Admin.get_period_report)
    export_period_report = _to_async(Admin.export_period_report)
    list_consumer_hours = _to_async(Admin.list_consumer_hours)
    export_consumer_hours = _to_async(Admin.export_consumer_hours)
    list_daily_reports = _to_async(Admin.list_daily_reports)
    get_daily_report = _to_async(Admin.get_daily_report)
    list_topic_reports = _to_async(Admin.list_topic_reports)
    begin_transaction = _to_async(Admin.begin_transaction)
    commit_transaction = _to_async(Admin.commit_transaction)
    abort_transaction = _to_async(Admin.abort_transaction)
    get_transaction = _to_async(Admin.get_transaction)
    list_transactions = _to_async(Admin.list_transactions)
    locate = _to_async(Admin.locate)
    get_lineage = _to_async(Admin.get_lineage)
    list_pruned_segments = _to_async(Admin.list_pruned_segments)
    get_segment_stats = _to_async(Admin.get_segment_stats)
    preview_split = _to_async(Admin.preview_split)
    preview_merge = _to_async(Admin.preview_merge)
    preview_rebucket = _to_async(Admin.preview_rebucket)
    merge_pair = _to_async(Admin.merge_pair)
    retry_operation = _to_async(Admin.retry_operation)
    migrate = _to_async(Admin.migrate)
    preview_migrate = _to_async(Admin.preview_migrate)
    list_migrations = _to_async(Admin.list_migrations)
    get_migration = _to_async(Admin.get_migration)
    cut_over_migration = _to_async(Admin.cut_over_migration)
    resume_migration = _to_async(Admin.resume_migration)
    cancel_migration = _to_async(Admin.cancel_migration)
    list_tenants = _to_async(Admin.list_tenants)
    get_tenant = _to_async(Admin.get_tenant)
    create_tenant = _to_async(Admin.create_tenant)
    update_tenant = _to_async(Admin.update_tenant)
    delete_tenant = _to_async(Admin.delete_tenant)
    list_namespaces = _to_async(Admin.list_namespaces)
    get_namespace = _to_async(Admin.get_namespace)
    list_topic_summaries = _to_async(Admin.list_topic_summaries)
    search_namespaces = _to_async(Admin.search_namespaces)
    get_identity = _to_async(Admin.get_identity)
    list_nodes = _to_async(Admin.list_nodes)
    list_moves = _to_async(Admin.list_moves)
    list_led_topics = _to_async(Admin.list_led_topics)
    get_metrics = _to_async(Admin.get_metrics)
    ensure_segment = _to_async(Admin.ensure_segment)
    terminate_segment = _to_async(Admin.terminate_segment)
    delete_segment = _to_async(Admin.delete_segment)
    ensure_segment_cursor = _to_async(Admin.ensure_segment_cursor)
    delete_segment_cursor = _to_async(Admin.delete_segment_cursor)
    get_segment_backlog = _to_async(Admin.get_segment_backlog)
    seek_segment = _to_async(Admin.seek_segment)
    clear_segment_backlog = _to_async(Admin.clear_segment_backlog)
