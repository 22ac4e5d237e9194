"""Start two installations, run a scenario on them and print its result."""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

from rich.console import Console
from rich.table import Table

from launch.embedded import remove_postgres
from launch.instance import Instance
from launch.ports import HOST, free_port
from launch.processes.logs import LogCheck
from launch.processes.process import LaunchError
from launch.supervisor import Report
from scalable.client import AsyncAdmin, ConnectionLost
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName

# The network between two installations

CHUNK_BYTES = 65_536


class Route:
    """A TCP proxy at `url` that can fail. With `drops_responses`, requests still reach the target."""

    def __init__(self, target_url: str) -> None:
        self.url = ""
        self.drops_responses = False
        self._target = urlsplit(target_url)
        self._is_cut = False
        self._writers: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, HOST, 0)
        self.url = f"http://{HOST}:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self.cut()

    def cut(self) -> None:
        """Reset all connections, and reject new ones until `repair`."""
        self._is_cut = True
        for writer in self._writers:
            writer.transport.abort()

    def repair(self) -> None:
        self._is_cut = self.drops_responses = False

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError), closing(writer):
            responses, upstream = await asyncio.open_connection(self._target.hostname, self._target.port)
            await asyncio.gather(
                self._copy(reader, upstream, is_response=False),
                self._copy(responses, writer, is_response=True),
            )

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, is_response: bool
    ) -> None:
        self._writers.add(sink)
        with suppress(OSError), closing(sink):
            while not self._is_cut and (data := await source.read(CHUNK_BYTES)):
                if is_response and self.drops_responses:
                    break
                sink.write(data)
                await sink.drain()
        self._writers.discard(sink)


# Sites

NAMES = ("east", "west")

Outcome = tuple[Mapping[str, Any], list[str]]
"""The counts to print, and the failed checks."""


class Site:
    """One installation. Its peer reaches it through `route`, and clients connect directly."""

    def __init__(self, name: str, instance: Instance) -> None:
        self.name, self.instance = name, instance
        self.url, self.token = instance.running.url, instance.running.admin_token
        self.admin = AsyncAdmin(self.url, self.token)
        self.route = Route(self.url)

    async def active_segments(self, topic: TopicName) -> list[int]:
        """Return the ids of the active segments in hash order."""
        segments = (await self.admin.get_topic(topic))["segments"].values()
        ordered = sorted(segments, key=lambda segment: segment["hashRange"]["start"])
        return [segment["segmentId"] for segment in ordered if segment["state"] == "ACTIVE"]


Scenario = Callable[[Site, Site], Coroutine[Any, Any, Outcome]]


def check_logs(*sites: Site, expected: Iterable[str] = ()) -> LogCheck:
    """Return a check of everything that the installations have logged and will log."""
    directories = [each for site in sites for each in site.instance.running.log_directories]
    return LogCheck(*directories, expected=expected, from_start=True)


def run_scenario(
    scenario: Scenario,
    *,
    title: str,
    report: Report,
    as_json: bool,
    keep: bool = False,
    expected_errors: Iterable[str] = (),
    east_options: Mapping[str, Any],
    **options: Any,
) -> int:
    """Return the exit status. `options` are passed to `Instance`, and `east_options` only to the first."""
    if os.environ.get("DATABASE_URL") or os.environ.get("REDIS_URL"):
        raise LaunchError(
            "this run starts two installations, which need separate servers",
            "unset DATABASE_URL and REDIS_URL",
        )
    folder = Path(tempfile.mkdtemp(prefix="scalable-geo-"))
    folder.chmod(0o755)  # PostgreSQL may run as another user.
    problems = ["the run was interrupted"]
    try:
        with ExitStack() as stack:
            sites: list[Site] = []
            for name in NAMES:
                chosen = {"with_spark": False, **options, **({} if sites else east_options)}
                instance = Instance(folder / name, port=free_port(), report=_prefixed(report, name), **chosen)
                sites.append(Site(name, stack.enter_context(instance)))
            counts, problems = asyncio.run(_run_connected(scenario, *sites))
            problems += check_logs(*sites, expected=expected_errors).problems()
        _print_counts(counts, title=title, as_json=as_json)
    except (ScalableError, ConnectionLost) as error:
        problems = [str(error)]
    finally:
        for name in NAMES:
            remove_postgres(directory=folder / name / "postgres")
        if keep or problems:
            report(f"logs are kept in {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


async def _run_connected(scenario: Scenario, east: Site, west: Site) -> Outcome:
    async with east.admin, west.admin, east.route, west.route:
        for site, peer in ((east, west), (west, east)):
            await peer.admin.grant_on_namespace("public/default", site.name, ["replicate"])
            issued = await peer.admin.mint_token(site.name)
            await site.admin.set_peer(peer.name, url=peer.route.url, token=issued["token"])
        return await scenario(east, west)


def _prefixed(report: Report, name: str) -> Report:
    return lambda message: report(f"{name}: {message}")


def _print_counts(counts: Mapping[str, Any], *, title: str, as_json: bool) -> None:
    if as_json:
        print(json.dumps(counts), flush=True)
        return
    table = Table(title=title, show_header=False, title_justify="left")
    for name, value in counts.items():
        if not isinstance(value, Mapping):  # Details are only in the JSON.
            table.add_row(name.replace("_", " "), f"{value:,}")
    Console().print(table)
