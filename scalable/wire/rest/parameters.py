"""The values that requests accept.

`Admin` names them as `rest.Mode`, for example. Importing them would load the server's rules with them.
"""

from scalable.domain.attached.classic_topics import Sort as ClassicTopicSort
from scalable.domain.attached.topics import Allowance, Mode
from scalable.domain.autoscale.decision import DecisionKind
from scalable.domain.diagnosis.problems import ProblemKind, Severity
from scalable.domain.migration import AcceptableKind, SubscriptionMode
from scalable.domain.operations import OperationStatus
from scalable.domain.quotas import QuotaAction
from scalable.domain.reports.capacity import Activity
from scalable.domain.reports.capacity_views import Grouping, Measure, Ranking
from scalable.domain.reports.daily import Order
from scalable.domain.reports.periods import PeriodMeasure
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.tokens import TokenSort, TokenStatus, UserChange
from scalable.domain.transactions import TransactionState
from scalable.domain.webhooks import Format

__all__ = [
    "AcceptableKind",
    "Activity",
    "Allowance",
    "ClassicTopicSort",
    "DecisionKind",
    "Engine",
    "Format",
    "Grouping",
    "Measure",
    "Mode",
    "OperationStatus",
    "Order",
    "PeriodMeasure",
    "ProblemKind",
    "QuotaAction",
    "Ranking",
    "Severity",
    "SubscriptionMode",
    "TokenSort",
    "TokenStatus",
    "TransactionState",
    "UserChange",
]
