"""Run the whole stack under rising and falling load, without faults, and check that nothing wears out."""

import argparse
import time

from launch.endurance.plan import DEFAULT_MINUTES, MIN_MINUTES, Plan
from launch.endurance.runner import Endurance
from launch.geo.sites import Outcome, Site, run_scenario
from launch.java import java_environment
from launch.processes.process import LaunchError
from launch.supervisor import Report


def run(options: argparse.Namespace, report: Report) -> int:
    """Run the endurance test. Return 1 if any check fails."""
    minutes = options.minutes or DEFAULT_MINUTES
    if minutes < MIN_MINUTES:
        raise LaunchError(f"--endurance needs at least {MIN_MINUTES} minutes to cover a change of day")
    if options.pulsar:
        raise LaunchError("--endurance does not support --pulsar")
    if java_environment() is None:
        raise LaunchError("--endurance needs Java 17 or newer for Spark")
    plan = Plan.starting_at(time.time(), seconds=minutes * 60)

    async def scenario(east: Site, west: Site) -> Outcome:
        return await Endurance(plan, east, west, report).run()

    return run_scenario(
        scenario,
        title=f"Endurance test ({minutes:g} min)",
        report=report,
        as_json=options.json,
        keep=options.keep,
        east_options={"nodes": 2, "with_spark": True},
        replicators=1,
        settings=plan.settings,
    )
