"""The `topics watch` and `namespaces watch` commands."""

import asyncio
from contextlib import suppress
from typing import Any

import click
import msgspec
from rich.console import Console
from rich.live import Live

from scalable import client  # Its watches load on first use, so the other commands do not pay for them.
from scalable.cli.invocation import Invocation
from scalable.cli.params import (
    DURATION,
    NAMESPACE,
    filter_option,
    pairs_to_dict,
    topic_argument,
)
from scalable.cli.tree import draw
from scalable.domain.names import TopicName


@click.command()
@topic_argument
@click.option("--once", is_flag=True, help="Print the current layout and exit.")
@click.option("--active", "active_only", is_flag=True, help="Hide sealed segments.")
@click.option("--for", "seconds", type=DURATION, help="Exit after this long, such as 10min.")
@click.pass_obj
def watch(
    invocation: Invocation, topic: TopicName, once: bool, active_only: bool, seconds: float | None
) -> None:
    """Show a live tree of a topic's segments."""
    display = TopologyDisplay(invocation, topic, active_only=active_only)
    asyncio.run(display.show_once() if once else display.follow(seconds))


class TopologyDisplay:
    """Displays topology updates: redrawn in place on a terminal, and appended otherwise."""

    def __init__(self, invocation: Invocation, topic: TopicName, *, active_only: bool) -> None:
        self._invocation = invocation
        self._topic = topic
        self._active_only = active_only
        self._watch = client.AsyncTopologyWatch(
            client.ServiceAddress(invocation.url, invocation.token),
            topic,
            client="scalable-topics",
            detail="full",
        )

    async def show_once(self) -> None:
        async with self._watch as watch:
            topology = await watch.wait_for(lambda _: True)
        if self._invocation.output.as_json:
            self._invocation.output.document(as_json(topology))
        else:
            self._invocation.output.render(self._render(topology))

    async def follow(self, seconds: float | None) -> None:
        """Display updates until `seconds` after the first layout, or until the topic is deleted."""
        async with self._watch as watch:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    if self._appends:
                        await self._print_each(watch)
                    else:
                        await self._draw_each(watch)

    @property
    def _appends(self) -> bool:
        return self._invocation.output.as_json or not self._invocation.output.console.is_terminal

    async def _print_each(self, watch: client.AsyncTopologyWatch) -> None:
        current: client.Topology | None = None
        while True:
            current = await _next(watch, current)
            if self._invocation.output.as_json:
                self._invocation.output.event(as_json(current), "")
            else:
                self._invocation.output.render(self._render(current))

    async def _draw_each(self, watch: client.AsyncTopologyWatch) -> None:
        current: client.Topology | None = None
        console: Console = self._invocation.output.console
        with Live(console=console, refresh_per_second=4, vertical_overflow="ellipsis") as live:
            while True:
                current = await _next(watch, current)
                live.update(self._render(current))

    def _render(self, topology: client.Topology) -> Any:
        loads = topology.detail.loads if topology.detail else {}
        return draw(topology, loads=loads, active_only=self._active_only)


async def _next(watch: client.AsyncTopologyWatch, current: client.Topology | None) -> client.Topology:
    return await watch.wait_for(lambda topology: topology is not current, None)


def as_json(topology: client.Topology) -> dict[str, Any]:
    return {
        "epoch": topology.epoch,
        "revision": topology.revision,
        "term": topology.term,
        "controllerUrl": topology.controller_url,
        "segments": [msgspec.to_builtins(segment) for segment in topology.segments.values()],
        "loads": dict(topology.detail.loads) if topology.detail else {},
    }


@click.command("watch")
@click.argument("namespace", type=NAMESPACE)
@filter_option
@click.option("--for", "seconds", type=DURATION, help="Exit after this long, such as 10min.")
@click.pass_obj
def watch_namespace(
    invocation: Invocation, namespace: str, properties: tuple[tuple[str, str], ...], seconds: float | None
) -> None:
    """Print topics as they are added (+) and removed (-).

    Starts by listing the existing topics as added.
    """
    asyncio.run(_follow(invocation, namespace, pairs_to_dict(properties), seconds))


async def _follow(
    invocation: Invocation, namespace: str, properties: dict[str, str], seconds: float | None
) -> None:
    watch = client.AsyncNamespaceWatch(
        client.ServiceAddress(invocation.url, invocation.token),
        namespace,
        properties=properties,
        client="scalable-topics",
        on_change=lambda change: _print(invocation, change),
    )
    async with watch:
        with suppress(TimeoutError):
            await watch.wait_for(lambda _: False, seconds)


def _print(invocation: Invocation, change: client.TopicsChange) -> None:
    removed = sorted(str(name) for name in change.removed)
    added = sorted(str(name) for name in change.added)

    lines = [f"- {name}" for name in removed] + [f"+ {name}" for name in added]
    if lines or invocation.output.as_json:
        invocation.output.event({"removed": removed, "added": added}, "\n".join(lines))
