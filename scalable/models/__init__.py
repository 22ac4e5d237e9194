"""Tables and constraints of the control plane; values and decisions live in `scalable.domain`.

The database refuses a corrupt DAG by itself: see the exclusion constraint on `Segment`, the tiling trigger in
the migrations, and the unique claim of unfinished operations.
"""

from scalable.models.access import AccessStamp, Grant, ServiceToken, Tenant
from scalable.models.audit import AuditEvent, IdempotentRequest
from scalable.models.autoscale import Decision, Evaluation, RetiredCount
from scalable.models.controller import ControllerLease, Node
from scalable.models.jobs import SparkJob
from scalable.models.load import LoadTile, LoadWatermark, SegmentLoad
from scalable.models.operations import Operation, OperationClaim
from scalable.models.subscriptions import Assignment, ConsumerRegistration, CursorMove, Subscription
from scalable.models.topics import Namespace, PrunedSegment, Segment, Topic

__all__ = [
    "AccessStamp",
    "Assignment",
    "AuditEvent",
    "ConsumerRegistration",
    "ControllerLease",
    "CursorMove",
    "Decision",
    "Evaluation",
    "Grant",
    "IdempotentRequest",
    "LoadTile",
    "LoadWatermark",
    "Namespace",
    "Node",
    "Operation",
    "OperationClaim",
    "PrunedSegment",
    "RetiredCount",
    "Segment",
    "SegmentLoad",
    "ServiceToken",
    "SparkJob",
    "Subscription",
    "Tenant",
    "Topic",
]
