"""The `worker` command."""

import logging
import sys
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import click

from scalable.cli.invocation import Invocation
from scalable.cli.params import DURATION, MAX_DURATION_SECONDS, TOPIC, exclusive_option, import_object
from scalable.cli.signals import exiting_on_sigterm
from scalable.cli.terminal import escaping
from scalable.cli.worker_pool import Scaling, WorkerPool
from scalable.client import (
    JSON,
    TEXT,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    HandlerStuck,
    ServiceAddress,
    ShutdownTimeout,
    Worker,
)
from scalable.client.consumer.base import SingleTopicConsumer
from scalable.client.credentials import Token
from scalable.client.producer.shutdown import exit_flusher
from scalable.client.worker.worker import (
    DEFAULT_SHUTDOWN_TIMEOUT_SECONDS,
    DEFAULT_TIME_LIMIT_SECONDS,
    MAX_CONCURRENCY,
)
from scalable.domain.names import TopicName

CONSUMERS: dict[str, Any] = {"queue": AsyncQueueConsumer, "stream": AsyncStreamConsumer}
SERIALIZERS = {"bytes": None, "text": TEXT, "json": JSON}
MAX_PROCESSES = 256
SCALE_DOWN_DELAY_SECONDS = 120


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """What a process needs to build its worker. Durations are in seconds."""

    url: str
    token: Token
    topic: TopicName
    handler: str
    subscription: str
    kind: str
    exclusive: bool
    concurrency: int
    serializer: str
    max_deliveries: int | None
    prefetch: int | None
    time_limit: float
    shutdown_timeout: float


@click.command()
@click.argument("topic", type=TOPIC)
@click.argument("handler")
@click.option("-s", "--subscription", required=True, help="Subscription that records the position.")
@click.option(
    "--type", "kind", type=click.Choice(CONSUMERS), default="queue", show_default=True, help="Consumer type."
)
@exclusive_option
@click.option(
    "--concurrency",
    type=click.IntRange(1, MAX_CONCURRENCY),
    default=1,
    show_default=True,
    help="How many messages to handle at once.",
)
@click.option(
    "--serializer",
    default="bytes",
    show_default=True,
    help="How to decode values: bytes, text, json, or module:name of a Serializer.",
)
@click.option("--max-deliveries", type=click.IntRange(1), help="Attempts before the dead-letter topic.")
@click.option("--prefetch", type=click.IntRange(1), help="Most messages to buffer per segment.")
@click.option(
    "--time-limit",
    type=DURATION,
    default=f"{DEFAULT_TIME_LIMIT_SECONDS / 60:g}min",
    show_default=True,
    help="Time for one call of the handler.",
)
@click.option(
    "--shutdown-timeout",
    type=DURATION,
    default=f"{DEFAULT_SHUTDOWN_TIMEOUT_SECONDS:g}s",
    show_default=True,
    help="Time for running handlers after a signal.",
)
@click.option(
    "--max-processes",
    type=click.IntRange(1, MAX_PROCESSES),
    help="Run as many processes as the server suggests, up to this number.",
)
@click.option("--min-processes", type=click.IntRange(0), help="The fewest processes. The default is 0.")
@click.option(
    "--scale-down-delay",
    type=DURATION,
    help=f"How long fewer processes must have sufficed. The default is {SCALE_DOWN_DELAY_SECONDS}s.",
)
@click.pass_obj
def worker(
    invocation: Invocation,
    /,
    max_processes: int | None,
    min_processes: int | None,
    scale_down_delay: float | None,
    **given: Any,
) -> None:
    """Call a Python function for each message.

    HANDLER is module:function, imported from the current directory or the installed packages. A message is
    acknowledged when the function returns, and retried if it raises an exception. Runs until SIGTERM or
    Ctrl-C.
    """
    options = WorkerOptions(url=invocation.url, token=invocation.token, **given)
    if options.exclusive and options.kind != "stream":
        raise click.UsageError("--exclusive requires --type stream.")
    if max_processes is None and (min_processes, scale_down_delay) != (None, None):
        raise click.UsageError("--min-processes and --scale-down-delay require --max-processes.")
    if max_processes is not None and (min_processes or 0) > max_processes:
        raise click.UsageError("--min-processes must not exceed --max-processes.")

    # A pool does this too, so that a mistake shows even while it needs no process.
    runner, _ = _make_worker(options)

    if max_processes is not None:
        scaling = Scaling(
            topic=options.topic,
            subscription=options.subscription,
            min_processes=min_processes or 0,
            max_processes=max_processes,
            scale_down_delay_seconds=SCALE_DOWN_DELAY_SECONDS
            if scale_down_delay is None
            else scale_down_delay,
        )
        _run_pool(invocation, options, scaling)
        return

    try:
        runner.run()
    except (HandlerStuck, ShutdownTimeout) as error:
        raise click.ClickException(str(error)) from error


def _run_pool(invocation: Invocation, options: WorkerOptions, scaling: Scaling) -> None:
    # A retiring process waits for its handlers. After a signal, the pool applies the shutdown timeout.
    patient_options = replace(options, shutdown_timeout=MAX_DURATION_SECONDS)
    pool = WorkerPool(
        partial(_make_worker, patient_options), scaling, shutdown_timeout_seconds=options.shutdown_timeout
    )

    if not pool.run(invocation.admin, ServiceAddress(options.url, options.token)):
        raise click.ClickException(
            "A process did not stop cleanly. Its unfinished messages will be redelivered."
        )


def _make_worker(options: WorkerOptions) -> tuple[Worker, SingleTopicConsumer[Any]]:
    """Import the handler, set up the log and return the worker with its consumer. Raises UsageError."""
    with exiting_on_sigterm():  # The application's imports can take long.
        made = _import_and_build(options)
    exit_flusher.get().update_signal_handler()  # They may have started a producer, which left SIGTERM alone.
    return made


def _import_and_build(options: WorkerOptions) -> tuple[Worker, SingleTopicConsumer[Any]]:
    function = import_object(options.handler, "handler", "module:function")
    logging.basicConfig(
        level=logging.INFO,
        format="%(asctime)s %(levelname)s %(name)s: %(message)s",
        stream=escaping(sys.stderr),
    )
    logging.getLogger("httpx").setLevel(logging.WARNING)

    if options.serializer in SERIALIZERS:
        serializer = SERIALIZERS[options.serializer]
    else:
        serializer = import_object(options.serializer, "serializer", "bytes, text, json or module:name")
    consumer_options = {
        "serializer": serializer,
        "max_deliveries": options.max_deliveries if options.kind == "queue" else None,
        "exclusive": options.exclusive or None,
        "prefetch_messages": options.prefetch,
    }
    given = {name: value for name, value in consumer_options.items() if value is not None}

    try:
        consumer = CONSUMERS[options.kind](
            options.url, options.topic, options.subscription, options.token, **given
        )
        runner = Worker(
            consumer,
            function,
            concurrency=options.concurrency,
            time_limit_seconds=options.time_limit,
            max_deliveries=options.max_deliveries if options.kind == "stream" else None,
            shutdown_timeout_seconds=options.shutdown_timeout,
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    return runner, consumer
