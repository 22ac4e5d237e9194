"""Simulation parameters."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from scalable.domain.load.rates import DEFAULT_CHANGE_THRESHOLD

MAX_VALUE = 1e12
MAX_START_SECONDS = 1e11
MAX_PARTS = 65_536


def _number(default: float, help_text: str, *, minimum: float = 0, maximum: float = MAX_VALUE) -> float:
    value: float = field(
        default=default, metadata={"help": help_text, "minimum": minimum, "maximum": maximum}
    )
    return value


def _positive(default: float, help_text: str) -> float:
    return _number(default, help_text, minimum=1e-6)


def _count(default: int, help_text: str, *, maximum: float = MAX_VALUE) -> int:
    value: int = field(default=default, metadata={"help": help_text, "minimum": 1, "maximum": maximum})
    return value


def _flag(help_text: str) -> bool:
    value: bool = field(default=False, metadata={"help": help_text, "minimum": 0, "maximum": 1})
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayConfig:
    """Simulation parameters, each also a command-line option. Raises ValueError if one is out of range."""

    scale_percentile: float = _number(
        99.5, "percentile of the trace that is scaled to --scale-rate", maximum=100
    )
    scale_rate: float = _positive(400_000, "messages per second at --scale-percentile")
    cap_rate: float = _positive(620_000, "maximum messages per second after scaling")
    step_seconds: float = _number(10, "duration of a simulation step", minimum=0.01, maximum=1e6)
    stepped: bool = _flag("hold each trace value until the next one instead of interpolating")
    noise: float = _number(0, "standard deviation of each step's load, as a fraction of it", maximum=1)
    start_seconds: float = _number(
        0, "Unix time of the first step, which schedules depend on", maximum=MAX_START_SECONDS
    )
    points: int = _count(2_016, "maximum number of trace points to replay")
    coarse_points: int = _count(672, "replaces --points for traces sampled every 30 minutes or less often")
    warm_up_seconds: float = _number(
        1_800, "initial period excluded from the results, unless it covers the whole trace"
    )
    capacity: float = _positive(12_500, "capacity of one segment in messages per second")
    initial_segments: int = _count(8, "initial number of segments", maximum=MAX_PARTS)
    max_segments: int = _count(64, "maximum number of segments")
    report_delay_seconds: float = _number(10, "time from the end of a sample until a split can take effect")
    rollup_interval_seconds: float = _number(30, "time between updates of peaks and histograms", minimum=1)
    material_change: float = _number(DEFAULT_CHANGE_THRESHOLD, "relative change required to store a new rate")
    retention_seconds: float = _number(0, "time for which a sealed segment counts towards maxDagDepth")

    def __post_init__(self) -> None:
        for option in fields(self):
            minimum, maximum = option.metadata["minimum"], option.metadata["maximum"]
            value = getattr(self, option.name)
            if not minimum <= value <= maximum:
                raise ValueError(
                    f"{option.name} is {value:g}: it must be between {minimum:g} and {maximum:g}"
                )
        if self.initial_segments > self.max_segments:
            maximum = f"max_segments ({self.max_segments})"
            raise ValueError(f"initial_segments is {self.initial_segments}: it must not be above {maximum}")
