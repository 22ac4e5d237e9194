"""Interpreter for the autoscaler scenarios in `scenarios/`.

A scenario alternates commands with their expected output, and runs one topic on a simulated clock. Load is
sampled every ten seconds. The autoscaler runs at the policy interval, when consumers change and when a
blocked action becomes eligible.

Commands:
    topic [segments=N] [field=value ...]: Create the topic with a policy.
    policy field=value ...: Update the policy.
    traffic [over=0000-7fff] [swing=0.2 period=240] metric=rate ...: Add traffic.
    quiet: Stop all traffic.
    consumers name=N ...: Set the consumer counts of stream subscriptions.
    operations seconds=N: Set the duration of splits and merges.
    load known=true|false: Set whether the load pipeline is up to date.
    run DURATION: Advance the clock, for example by 90s, 10m or 2h.
    show: Print the active segments.

To regenerate the expected output, run `python -m tests.unit.domain.autoscale.scenario FILE ...` and review
the diff.
"""

import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from scalable.domain.autoscale.decision import Action
from scalable.domain.autoscale.evaluate import Decision, Rebucket, Snapshot, Split, decide
from scalable.domain.autoscale.policy import parse_override, resolve
from scalable.domain.keyspace import HashRange
from scalable.domain.load import METRICS, LoadRecord, SegmentRates
from scalable.domain.topics import Layout, LayoutChange, Segment
from tests.support.load import is_material
from tests.unit.domain.autoscale.cases import PIP_483

SAMPLE_MS = 10_000
UNITS = {"s": 1_000, "m": 60_000, "h": 3_600_000}
SEPARATOR = "----"


@dataclass(frozen=True)
class Traffic:
    """Rates that are spread evenly over a hash range and oscillate around their mean."""

    hash_range: HashRange
    rates: dict[str, float]
    swing: float
    period_seconds: float

    def share(self, segment: Segment, metric: str, now_ms: int) -> float:
        """Return the part of this traffic that a segment receives."""
        shared = self.hash_range.intersection(segment.hash_range) if metric in self.rates else None
        if shared is None:
            return 0.0
        phase = math.sin(2 * math.pi * now_ms / 1000 / self.period_seconds)
        return self.rates[metric] * (1 + self.swing * phase) * shared.size / self.hash_range.size


@dataclass
class Scenario:
    """The simulation state. Each `do_*` method implements a command."""

    now_ms: int = 0
    layout: Layout = field(default_factory=lambda: Layout.initial(1, 0))
    override: dict[str, object] = field(default_factory=dict)
    traffic: list[Traffic] = field(default_factory=list)
    loads: dict[int, LoadRecord] = field(default_factory=dict)
    consumers: dict[str, int] = field(default_factory=dict)
    load_known: bool = True
    operation_ms: int = 0
    running: tuple[int, LayoutChange] | None = None
    last_ms: dict[str, int] = field(default_factory=dict)
    due_ms: int = 0
    last_key: str = ""
    lines: list[str] = field(default_factory=list)

    def execute(self, command: str) -> list[str]:
        """Run one command and return its output lines."""
        self.lines = []
        verb, *words = command.split()
        arguments = dict(word.split("=", 1) for word in words if "=" in word)
        plain = [word for word in words if "=" not in word]
        getattr(self, f"do_{verb}")(*plain, **arguments)
        return self.lines or ["ok"]

    def do_topic(self, segments: str = "1", **policy: str) -> None:
        self.layout = Layout.initial(int(segments), self.now_ms)
        self.do_policy(**policy)

    def do_policy(self, **policy: str) -> None:
        self.override |= parse_override({name: json_value(value) for name, value in policy.items()})
        self.due_ms = self.now_ms + self.interval_ms

    def do_traffic(self, over: str = "0000-ffff", swing: str = "0", period: str = "60", **rates: str) -> None:
        parsed = {metric: float(rate) for metric, rate in rates.items()}
        assert set(parsed) <= set(METRICS), rates
        self.traffic.append(Traffic(HashRange.parse_hex(over), parsed, float(swing), float(period)))

    def do_quiet(self) -> None:
        self.traffic.clear()

    def do_consumers(self, **counts: str) -> None:
        self.consumers |= {name: int(count) for name, count in counts.items()}
        self.tick()

    def do_operations(self, seconds: str) -> None:
        self.operation_ms = int(seconds) * 1000

    def do_load(self, known: str) -> None:
        self.load_known = known == "true"

    def do_show(self) -> None:
        self.lines.append(f"epoch {self.layout.epoch}: {' '.join(map(describe, self.layout.active))}")

    def do_run(self, duration: str) -> None:
        """Advance the clock, printing each decision that acts or differs from the previous one."""
        end_ms = self.now_ms + int(duration[:-1]) * UNITS[duration[-1]]
        before = self.layout
        while self.now_ms < end_ms:
            self.now_ms = self.next_event_ms(end_ms)
            self.finish_operation()
            if self.now_ms % SAMPLE_MS == 0:
                self.sample()
            if self.now_ms >= self.due_ms:
                self.tick()
        changes = self.layout.epoch - before.epoch
        self.lines.append(f"{clock(self.now_ms)} {changes} changes, {len(self.layout.active)} segments")

    def next_event_ms(self, end_ms: int) -> int:
        sample_ms = self.now_ms - self.now_ms % SAMPLE_MS + SAMPLE_MS
        finish_ms = self.running[0] if self.running else end_ms
        return max(min(sample_ms, self.due_ms, finish_ms, end_ms), self.now_ms + 1)

    @property
    def interval_ms(self) -> int:
        return round(resolve(self.override, defaults=PIP_483).policy.auto_scale_interval_seconds * 1000)

    def sample(self) -> None:
        """Store materially changed rates, as the load pipeline does."""
        for segment in self.layout.active:
            rates = SegmentRates(
                *(
                    sum(traffic.share(segment, metric, self.now_ms) for traffic in self.traffic)
                    for metric in METRICS
                )
            )
            previous = self.loads.get(segment.segment_id)
            if is_material(previous.rates if previous else None, rates):
                self.loads[segment.segment_id] = LoadRecord(rates, self.now_ms)

    def tick(self) -> None:
        """Evaluate the topic and start the resulting action."""
        decision = decide(self.snapshot(), self.now_ms)
        tick_ms = self.now_ms + self.interval_ms
        self.due_ms = min(tick_ms, decision.next_eligible_at_ms or tick_ms)
        if decision.key != self.last_key or decision.action:
            self.lines += [f"{clock(self.now_ms)} {line}" for line in describe_decision(decision)]
        self.last_key = decision.key
        if decision.action:
            self.begin(decision.action)

    def snapshot(self) -> Snapshot:
        return Snapshot(
            layout=self.layout,
            policy=resolve(self.override, defaults=PIP_483).policy,
            loads=self.loads,
            stream_consumers=self.consumers,
            last_split_at_ms=self.last_ms.get("SPLIT"),
            last_merge_at_ms=self.last_ms.get("MERGE"),
            operations_in_flight=int(self.running is not None),
            load_known=self.load_known,
        )

    def begin(self, action: Action) -> None:
        """Start an operation and its cooldown."""
        assert not isinstance(action, Rebucket), "scenarios do not support rebuckets"
        if isinstance(action, Split):
            plan = self.layout.plan_split(action.segment_id, action.cuts or None)
        else:
            plan = self.layout.plan_merge(action.segment_ids)
        self.layout = self.layout.reserve(plan)
        self.last_ms[plan.kind.value] = self.now_ms
        self.running = (self.now_ms + self.operation_ms, plan)
        self.finish_operation()

    def finish_operation(self) -> None:
        """Commit the running operation if its duration has elapsed."""
        if self.running and self.now_ms >= self.running[0]:
            self.layout = self.layout.apply(self.running[1], self.now_ms)
            self.layout.check()
            self.running = None


def describe(segment: Segment) -> str:
    return f"{segment.segment_id}={segment.hash_range.hex}"


def describe_decision(decision: Decision) -> Iterator[str]:
    """Yield one line for the action, or one line per blocking guard."""
    ids = ",".join(map(str, decision.segment_ids))
    if decision.fired is not None:
        fired = decision.fired
        yield f"{decision.kind} {ids}: {decision.rule} {fired.current:g} vs {fired.threshold:g}"
        return
    if not decision.held_by:
        yield decision.rule
    for guard in decision.held_by:
        blocked = ",".join(map(str, guard.segment_ids))
        numbers = (
            f" {guard.detail}" if guard.current is None else f" {guard.current:g} vs {guard.threshold:g}"
        )
        until = f", until {clock(guard.next_eligible_at_ms)}" if guard.next_eligible_at_ms else ""
        segments = f" [{blocked}]" if blocked else ""
        yield f"{guard.code} blocks {guard.rule}{segments}{numbers}{until}".rstrip()


def clock(at_ms: int) -> str:
    """Format a time as h:mm:ss."""
    seconds = at_ms // 1000
    return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}"


def json_value(text: str) -> object:
    """Parse a command argument as a bool, int or string."""
    if text in {"true", "false"}:
        return text == "true"
    try:
        return int(text)
    except ValueError:
        return text


def run_scenario(text: str) -> str:
    """Run a scenario and return its text with the actual output in place of the expected output."""
    scenario, blocks = Scenario(), []
    for block in text.strip().split("\n\n"):
        kept = block.split(f"\n{SEPARATOR}")[0].splitlines()
        commands = [line for line in kept if not line.startswith("#")]
        transcript = [line for command in commands for line in scenario.execute(command)]
        blocks.append("\n".join([*kept, SEPARATOR, *transcript] if commands else kept))
    return "\n\n".join(blocks) + "\n"


if __name__ == "__main__":
    for path in map(Path, sys.argv[1:]):
        path.write_text(run_scenario(path.read_text()))
