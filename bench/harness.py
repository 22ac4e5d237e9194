"""Start a scenario's servers and run its measurements in interleaved rounds."""

from collections.abc import Callable
from typing import TypeVar

from bench.results import Comparison
from launch.sandbox import LiveNode, ProcessFactory, Sandbox

T = TypeVar("T")

ROUNDS = 5


class Bench:
    """The context of one scenario.

    Attributes:
        quick: Whether this run only checks that the scenario works. Its results cannot be published.
        directory: A temporary directory.
        processes: Starts processes that are stopped when the scenario ends.
        report: Prints a line of progress.
    """

    def __init__(self, sandbox: Sandbox, *, quick: bool, report: Callable[[str], None]) -> None:
        environment = sandbox.environment()
        del environment["SCALABLE_RETENTION_SECONDS"]  # Measure the default.
        self.environment = environment
        self.database_url = environment["DATABASE_URL"]
        self.redis_url = environment["REDIS_URL"]
        self.directory = sandbox.directory
        self.processes = ProcessFactory(sandbox, environment)
        self.quick = quick
        self.rounds = self.size(ROUNDS, quick=1)
        self.report = report

    def size(self, full: T, *, quick: T) -> T:
        """Choose a parameter for a full run or a quick one."""
        return quick if self.quick else full

    def node(self, **environment: str) -> LiveNode:
        return self.processes.node(**environment)

    def interleave(self, label: str, *sides: Callable[[], T], warm_up_rounds: int = 1) -> list[list[T]]:
        """Call every side once per round, and return each side's values without those of the warm-up."""
        values: list[list[T]] = [[] for _ in sides]
        turns = list(zip(sides, values, strict=True))
        for number in range(-self.size(warm_up_rounds, quick=0), self.rounds):
            self.report(f"  {label}: " + ("warm-up" if number < 0 else f"round {number + 1}/{self.rounds}"))
            for side, found in turns:
                found.append(side())
            turns.reverse()  # A side can leave background work that slows down the next one.
        return [found[-self.rounds :] for found in values]

    def compare(
        self,
        label: str,
        *,
        unit: str,
        baseline: Callable[[], float],
        product: Callable[[], float],
        required: str = "",
        goal: str = "",
        sides: tuple[str, str] = ("Baseline", "Result"),
        note: str = "",
        warm_up_rounds: int = 1,
    ) -> Comparison:
        """Interleave two functions that each measure one round. See `Comparison` for the arguments."""
        theirs, ours = self.interleave(label, baseline, product, warm_up_rounds=warm_up_rounds)
        return Comparison(
            label=label,
            unit=unit,
            baseline=theirs,
            product=ours,
            required=required,
            goal=goal,
            sides=sides,
            note=note,
        )
