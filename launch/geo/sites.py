"""Start two installations, run a scenario on them and print its result."""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from launch.embedded import remove_postgres
from launch.geo.network import Route
from launch.instance import Instance
from launch.ports import free_port
from launch.processes.logs import LogCheck
from launch.processes.process import LaunchError
from launch.supervisor import Report
from scalable.client import AsyncAdmin, ConnectionLost
from scalable.domain.errors import ScalableError
from scalable.domain.names import TopicName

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
