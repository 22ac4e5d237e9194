"""Replicate real events while the two layouts diverge, and move the consumers halfway through."""

import argparse
import asyncio
from collections.abc import Iterator
from functools import partial
from itertools import islice

from launch.demo.streams import STREAMS, Event
from launch.replication.sites import Outcome, Site, run_scenario
from launch.replication.workload import Workload
from launch.supervisor import Report

EVENTS_PER_SECOND = 2_000
STAGES = 4


def run(options: argparse.Namespace, report: Report, *, echo: bool) -> int:
    """Run the demo. Return 1 if any check fails."""
    stream = STREAMS[options.stream]
    events = stream.read(options.events)

    async def scenario(east: Site, west: Site) -> Outcome:
        workload = Workload(east, west, stream.topic, report)
        return await workload.run(partial(_publish, workload, events, options.events, report))

    return run_scenario(
        scenario,
        title=stream.title,
        report=report,
        as_json=options.json,
        east_options={"with_pulsar": options.pulsar},
        replicators=1,
        echo=echo,
    )


async def _publish(workload: Workload, events: Iterator[Event], total: int, report: Report) -> None:
    east, west = workload.sites
    for stage in range(1, STAGES + 1):
        count = total * stage // STAGES - workload.produced.total()
        messages = ((event.key, event.value) for event in islice(events, count))
        await asyncio.gather(
            workload.produce(east, messages, rate=EVENTS_PER_SECOND),
            _change_layout(workload, east, should_split=stage != STAGES - 1),
            _change_layout(workload, west, should_split=stage != STAGES),
        )
        sizes = [f"{len(await site.active_segments(workload.topic))} in {site.name}" for site in (east, west)]
        report(f"published {workload.produced.total():,} events in east; segments: {', '.join(sizes)}")
        if stage == STAGES // 2:
            workload.move_consumers()


async def _change_layout(workload: Workload, site: Site, *, should_split: bool) -> None:
    active = await site.active_segments(workload.topic)
    await (workload.split(site, min(active)) if should_split else workload.merge(site, active[-2:]))
