"""URL patterns of the REST API."""

from collections import defaultdict

from django.conf import settings as django_settings
from django.urls import URLPattern

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest import (
    access,
    applications,
    attached,
    audit,
    autoscale,
    capacity,
    classic,
    classic_topics,
    cluster,
    configuration,
    configuration_documents,
    consumers,
    dead_letters,
    dependents,
    identity,
    jobs,
    limits,
    load,
    masking,
    messages,
    migration,
    namespaces,
    operations,
    pauses,
    periods,
    queue_jobs,
    replication,
    reports,
    scaling_windows,
    schemas,
    segments,
    settings,
    stats,
    subscriptions,
    topics,
    transactions,
    uploads,
    webhooks,
    write_pauses,
)
from scalable.api.rest.diagnosis import history, problems, silences
from scalable.api.rest.view import build_pattern

# No path matches two routes. Django tries them in this order, so the busiest subjects come first.
SUBJECTS = (
    topics,
    operations,
    subscriptions,
    stats,
    pauses,
    write_pauses,
    consumers,
    queue_jobs,
    applications,
    dependents,
    messages,
    masking,
    uploads,
    dead_letters,
    segments,
    load,
    capacity,
    periods,
    reports,
    transactions,
    autoscale,
    scaling_windows,
    schemas,
    classic,
    settings,
    configuration,
    configuration_documents,
    problems,
    history,
    silences,
    replication,
    migration,
    attached,
    classic_topics,
    namespaces,
    limits,
    access,
    identity,
    audit,
    cluster,
    jobs,
    webhooks,
)
ENDPOINTS: list[Endpoint] = [endpoint for subject in SUBJECTS for endpoint in subject.api.endpoints]


def _build_patterns() -> list[URLPattern]:
    by_route = defaultdict(list)
    for endpoint in ENDPOINTS:
        if django_settings.SCALABLE_TOPICS_ENABLED or not endpoint.needs_topics:
            by_route[endpoint.route].append(endpoint)

    return [build_pattern(route, endpoints) for route, endpoints in by_route.items()]


urlpatterns = _build_patterns()
