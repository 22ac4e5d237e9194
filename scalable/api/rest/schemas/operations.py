"""Request and response types for splits, merges and rebuckets."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import MAX_BIGINT, EpochQuery, Identifier, Page, PageQuery
from scalable.api.rest.schemas.discovery import TopicSelectorQuery
from scalable.domain.operations import OperationStatus

Boundary = Annotated[int, Meta(ge=-MAX_BIGINT, le=MAX_BIGINT)]


class LayoutChangeQuery(EpochQuery):
    """`preview` returns the predicted effect and changes nothing."""

    preview: bool = False


class RebucketQuery(LayoutChangeQuery):
    bucket_count: Annotated[int, Meta(ge=-MAX_BIGINT, le=MAX_BIGINT)] = 0


class ListOperationsQuery(PageQuery):
    unfinished: bool = False


class SearchOperationsQuery(TopicSelectorQuery):
    status: OperationStatus | None = None


class SplitBody(Body):
    """The first hash of each child after the first, ascending. By default the range is halved."""

    boundaries: Annotated[list[Boundary], Meta(max_length=65_535)] | None = None


class MergeBody(Body):
    """The ids of two or more adjacent segments."""

    segment_ids: Annotated[list[Identifier], Meta(max_length=65_536)]


class OperationBody(Body):
    """A split, merge or rebucket, with its plan, phase and outcome."""

    operation_id: str
    kind: Literal["SPLIT", "MERGE", "REBUCKET"]
    topic: str
    phase: str
    outcome: Literal["SUCCEEDED", "ABORTED", "FAILED"] | None
    plan: dict[str, Any]
    actor: str
    reason: str
    created_at_ms: int
    finished_at_ms: int | None
    timings: dict[str, Any]
    error: dict[str, Any] | None
    epoch: int | None
    attempts: int


class OperationPage(Page):
    """A page of operations, newest first."""

    operations: list[OperationBody]
