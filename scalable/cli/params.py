"""Parameter types, arguments and options shared by the commands."""

import math
import pkgutil
import re
import sys
from collections.abc import Iterable
from datetime import UTC, date, datetime
from pathlib import Path
from typing import IO, Any

import click

from scalable.client.names import resolve_topic
from scalable.domain import units
from scalable.domain.days import FIRST_DAY, parse_day
from scalable.domain.errors import ScalableError
from scalable.domain.names import SEGMENT_SCHEME, TOPIC_SCHEME, NamespaceName, SegmentName, TopicName
from scalable.domain.quotas import UNLIMITED
from scalable.domain.strict_json import load_shallow_json, unique_keys
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from scalable.wire.rest.common import MessageId

MAX_DURATION_SECONDS = 100 * 366 * 86_400
MAX_TIMEOUT_SECONDS = 7 * 86_400.0

TEXT_FILE = click.File(encoding="utf-8-sig")
"""UTF-8 on every system. A byte order mark is dropped, and CRLF is read as LF."""

_AGE = re.compile(r"[0-9.]+ *[a-zA-Z]*")


Target = TopicName | NamespaceName


def is_utf8(value: str) -> bool:
    """Return whether the string can be encoded as UTF-8. Invalid bytes in argv become lone surrogates."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def read_text(file: IO[str], max_characters: int = -1) -> str:
    """Read a `TEXT_FILE`. Raises UsageError if it has another encoding."""
    try:
        return file.read(max_characters)
    except UnicodeDecodeError as error:
        raise click.UsageError(f"{file.name} is not valid UTF-8. Save it in that encoding.") from error


class TopicType(click.ParamType[TopicName]):
    """A bare name, or `tenant/namespace/name` with or without the scheme."""

    name = "topic"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> TopicName:
        if isinstance(value, TopicName):
            return value
        try:
            return resolve_topic(value)
        except ScalableError as error:
            self.fail(error.reason, param, ctx)


class TopicOrSegmentType(click.ParamType["TopicName | SegmentName"]):
    """A full segment name or a topic name."""

    name = "segment"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> TopicName | SegmentName:
        if not isinstance(value, str) or not value.startswith(SEGMENT_SCHEME):
            return TOPIC.convert(value, param, ctx)
        try:
            return SegmentName.parse(value)
        except ScalableError as error:
            self.fail(error.reason, param, ctx)


class TimeoutType(click.ParamType[float]):
    """A positive, bounded number of seconds, or such a duration. `click.FloatRange` would accept NaN."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            seconds = float(value)
        except ValueError:
            seconds = DURATION.convert(value, param, ctx)

        if not 0 < seconds <= MAX_TIMEOUT_SECONDS:
            self.fail(f"{value} must be greater than 0 and at most 7 days.", param, ctx)
        return seconds


class NamespaceType(click.ParamType[str]):
    """`tenant/namespace`."""

    name = "tenant/namespace"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if value.count("/") != 1 or not all(value.split("/")):
            self.fail(f"Expected tenant/namespace, got {value!r}.", param, ctx)
        return str(value)


INSTALLATION = "/"


class ScopeType(click.ParamType["TopicName | NamespaceName | str"]):
    """A topic or namespace name, or also a tenant name or `INSTALLATION` if `tenants` is true."""

    def __init__(self, *, tenants: bool) -> None:
        self._tenants = tenants
        self.name = "scope" if tenants else "topic|tenant/namespace"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> TopicName | NamespaceName | str:
        if not isinstance(value, str):
            return value  # type: ignore[no-any-return]

        slashes = value.removeprefix(TOPIC_SCHEME).count("/")
        is_tenant = value != "" and slashes == 0
        if self._tenants and (is_tenant or value == INSTALLATION):
            return value

        try:
            return NamespaceName.parse(value) if slashes == 1 else TOPIC.convert(value, param, ctx)
        except ScalableError as error:
            self.fail(error.reason, param, ctx)


class ReportTargetType(ScopeType):
    """A date in this place is a slip. A topic with such a name needs its full name."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> TopicName | NamespaceName | str:
        if isinstance(value, str) and re.fullmatch(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", value):
            self.fail(f"{value} is a date. Pass it as --day {value}.", param, ctx)
        return super().convert(value, param, ctx)


class PairType(click.ParamType[tuple[str, str]]):
    """`key=value`, split at the first `=`."""

    name = "key=value"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        if isinstance(value, tuple):
            return value
        key, separator, text = value.partition("=")
        if not key or not separator:
            self.fail(f"Expected key=value, got {value!r}.", param, ctx)
        return key, text


class MessageIdType(click.ParamType[MessageId]):
    """`segment:offset`, as the commands print it."""

    name = "segment:offset"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> MessageId:
        match = re.fullmatch("(?P<segment>[0-9]{1,18}):(?P<offset>[0-9]{1,18})", value)
        if match is None:
            self.fail(f"Expected segment:offset, such as 0:17, got {value!r}.", param, ctx)
        return {"segmentId": int(match["segment"]), "offset": int(match["offset"])}


class DurationType(click.ParamType[float]):
    """A duration such as `90s`, `15min` or `2 days`, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)

        try:
            seconds = units.DURATION.parse(value)
        except ValueError as error:
            self.fail(f"{value!r} is not a duration: {error}.", param, ctx)
        if seconds > MAX_DURATION_SECONDS:
            self.fail(f"{value!r} exceeds the maximum of 100 years.", param, ctx)
        return float(seconds)


class SizeLimitType(click.ParamType[int]):
    """A size such as `10GiB`, converted to bytes, or `unlimited`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if value == "unlimited":
            return UNLIMITED

        try:
            return math.ceil(units.SIZE.parse(value))
        except ValueError as error:
            self.fail(f"{value!r} is not a size: {error}.", param, ctx)


class TimestampType(click.ParamType[int]):
    """An ISO 8601 time with a zone, or an age such as `1h`, converted to Unix milliseconds."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value

        if _AGE.fullmatch(value):
            age_seconds = DURATION.convert(value, param, ctx)
            return max(0, int((datetime.now(UTC).timestamp() - age_seconds) * 1000))

        try:
            timestamp = datetime.fromisoformat(value)
        except ValueError:
            self.fail(f"Expected an ISO 8601 time or an age such as 1h, got {value!r}.", param, ctx)
        if timestamp.tzinfo is None:
            self.fail(f"{value!r} has no time zone. Append Z or an offset such as +01:00.", param, ctx)
        return int(timestamp.timestamp() * 1000)


class DayType(click.ParamType[date]):
    """A `YYYY-MM-DD` date. The server checks that it is not in the future."""

    name = "YYYY-MM-DD"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> date:
        if isinstance(value, date):
            return value
        try:
            return parse_day(value)
        except ValueError:
            self.fail(f"{value!r} is not a valid date. Use YYYY-MM-DD, {FIRST_DAY} or later.", param, ctx)


class StartType(click.ParamType["str | int | Checkpoint"]):
    """A start position: `earliest`, `latest`, a time or a serialized checkpoint."""

    name = "earliest|latest|time|checkpoint"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | int | Checkpoint:
        if not isinstance(value, str) or value in ("earliest", "latest"):
            return value  # type: ignore[no-any-return]
        try:
            return checkpoint_from_text(value)
        except ScalableError:
            return TIMESTAMP.convert(value, param, ctx)


TOPIC = TopicType()
TOPIC_OR_SEGMENT = TopicOrSegmentType()
NAMESPACE = NamespaceType()
SCOPE = ScopeType(tenants=True)
TARGET = ScopeType(tenants=False)
REPORT_TARGET = ReportTargetType(tenants=False)
PAIR = PairType()
MESSAGE_ID = MessageIdType()
DURATION = DurationType()
SIZE_LIMIT = SizeLimitType()
TIMESTAMP = TimestampType()
DAY = DayType()
START = StartType()
TIMEOUT = TimeoutType()

target_argument = click.argument("target", type=TARGET, metavar="TOPIC|NAMESPACE")
topic_argument = click.argument("topic", type=TOPIC)
property_option = click.option(
    "-p", "--property", "properties", type=PAIR, multiple=True, help="Property to set. Repeatable."
)
epoch_option = click.option(
    "--expected-epoch", type=int, help="Fail unless the topic's layout is at this epoch."
)
wait_option = click.option(
    "--wait/--no-wait", default=True, help="Wait for the operation to finish (the default)."
)
preview_option = click.option("--preview", is_flag=True, help="Show the result without changing anything.")
exclusive_option = click.option(
    "--exclusive", is_flag=True, help="Require a stream subscription with one consumer per segment."
)
filter_option = click.option(
    "-p",
    "--property",
    "properties",
    type=PAIR,
    multiple=True,
    help="Select topics that have this property. Repeatable.",
)
window_option = click.option(
    "--window", type=DURATION, default="1h", show_default=True, help="How far to look back."
)
until_option = click.option(
    "--until", type=TIMESTAMP, help="The time at which the window ends. The default is now."
)
limit_option = click.option("--limit", type=click.IntRange(1), help="Maximum number of results.")
subscription_option = click.option("-s", "--subscription", required=True, help="Subscription name.")
yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def pairs_to_dict(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Build a dict. Raises UsageError for a duplicate key."""
    values: dict[str, str] = {}
    for key, value in pairs:
        if key in values:
            raise click.UsageError(f"Duplicate key {key!r}.")
        values[key] = value
    return values


def read_json(text: str) -> Any:
    """Parse JSON. Raises ValueError for bad syntax, non-finite numbers, duplicate keys or deep nesting."""
    return load_shallow_json(text, object_pairs_hook=unique_keys, parse_constant=_finite, parse_float=_finite)


def _finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text} is not a finite number")
    return number


def target_field(target: Target) -> dict[str, str]:
    """Return the field that identifies the target in JSON output."""
    return {"topic" if isinstance(target, TopicName) else "namespace": str(target)}


def import_object(name: str, purpose: str, form: str) -> Any:
    """Import from the current directory or the installed packages."""
    sys.path.insert(0, str(Path.cwd()))  # As `python -m` does.
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise click.UsageError(f"Cannot import the {purpose} {name}: {error}. Use {form}.") from error
