"""Stats summaries and their history, for one topic or for all of the caller's topics."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas import stats_history as schemas
from scalable.api.rest.views.base import EndpointView, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import SubscriptionNotFound, TopicNotFound
from scalable.domain.names import NamespaceName
from scalable.metadata.stats import SubscriptionFilter
from scalable.services.stats import collector


class StatsSummaryView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getStatsSummary",
            summary="Get a topic's rates, size and lag, without per-segment detail",
            permission=Permission.LOOKUP,
            responses={200: schemas.StatsSummaryBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(schemas.serialize_stats_summary(collector.topic_summary(name=parse_topic(path))))


class StatsHistoryView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getStatsHistory",
            summary="Get a topic's throughput, backlog, storage and segment count over time",
            permission=Permission.LOOKUP,
            query=schemas.StatsHistoryQuery,
            responses={200: schemas.StatsHistoryBody},
            errors=(TopicNotFound, SubscriptionNotFound),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(schemas.StatsHistoryQuery)
        found = collector.topic_history(
            name=parse_topic(path), window_ms=query.window_seconds * 1000, subscription=query.subscription
        )
        return Response(schemas.serialize_history(found))


class ClusterStatsView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getClusterStats",
            summary="Get the total rates, backlog and size of the caller's topics",
            permission=Permission.AUTHENTICATED,
            query=schemas.ClusterStatsQuery,
            responses={200: schemas.ClusterStatsBody},
        ),
    }

    def get(self, request: Request) -> Response:
        namespace = _parse_namespace(self.query(schemas.ClusterStatsQuery).namespace)
        totals = collector.cluster_totals(subject=get_subject(request), namespace=namespace)
        return Response(schemas.serialize_totals(totals))


class ClusterHistoryView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getClusterStatsHistory",
            summary="Get the totals of the caller's topics over time",
            permission=Permission.AUTHENTICATED,
            query=schemas.ClusterHistoryQuery,
            responses={200: schemas.StatsHistoryBody},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(schemas.ClusterHistoryQuery)
        found = collector.cluster_history(
            subject=get_subject(request),
            namespace=_parse_namespace(query.namespace),
            window_ms=query.window_seconds * 1000,
        )
        return Response(schemas.serialize_history(found))


class SubscriptionSearchView(EndpointView):
    tag = "Subscriptions"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchSubscriptions",
            summary="Search the subscriptions of the caller's topics in all namespaces",
            permission=Permission.AUTHENTICATED,
            query=schemas.SearchSubscriptionsQuery,
            responses={200: schemas.SubscriptionSummaryPageBody},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(schemas.SearchSubscriptionsQuery)
        found, total = collector.search_subscriptions(
            subject=get_subject(request),
            namespace=_parse_namespace(query.namespace),
            criteria=SubscriptionFilter(query.search, query.lagging, query.sort, query.descending),
            limit=query.fetch_limit,
            offset=query.offset,
        )
        page = [schemas.serialize_subscription_summary(each) for each in found]
        return Response(query.paginate("subscriptions", page) | {"total": total})


def _parse_namespace(text: str) -> NamespaceName | None:
    return NamespaceName.parse(text) if text else None
