"""Types that several REST resources share, including pagination."""

from collections.abc import Sequence
from typing import Annotated, Any

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body, Query

MAX_BIGINT = 2**63 - 1
MAX_TIME_MS = 253_402_300_799_000
MAX_PAGE = 1_000
MAX_NAMES_PAGE = 10_000
Identifier = Annotated[int, Meta(ge=0, le=MAX_BIGINT)]
TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
PageSize = Annotated[int, Meta(ge=1, le=MAX_PAGE)]


class EpochQuery(Query):
    """With `expectedEpoch`, the request fails if the layout has a different epoch."""

    expected_epoch: Identifier | UnsetType = UNSET

    @property
    def epoch(self) -> int | None:
        return None if self.expected_epoch is UNSET else self.expected_epoch


class ErrorBody(Body):
    """An error. `code` is stable, `fields` has the details, and `hint` suggests a remedy."""

    reason: str
    code: str
    fields: dict[str, Any]
    hint: str


class HashRangeBody(Body):
    """A range of 16-bit hashes, inclusive at both ends."""

    start: Annotated[int, Meta(ge=0, le=65_535)]
    end: Annotated[int, Meta(ge=0, le=65_535)]


class PageQuery(Query):
    """The parameters of every paginated list."""

    limit: PageSize = 100
    offset: Identifier = 0

    @property
    def fetch_limit(self) -> int:
        """The number of items to fetch. The extra item shows whether another page follows."""
        return self.limit + 1

    def paginate(self, key: str, items: Sequence[object]) -> dict[str, Any]:
        """Build a page from up to `fetch_limit` items."""
        next_offset = self.offset + self.limit if len(items) > self.limit else None
        return {key: items[: self.limit], "nextOffset": next_offset}


class Page(Body):
    """Base class of paginated responses. `nextOffset` is null on the last page."""

    next_offset: int | None
