"""The name of a default dead-letter topic, for use in queries."""

from django.db.models import F, TextField, Value
from django.db.models.functions import Concat, Replace

from scalable.domain.subscriptions.dead_letters import TOPIC_SUFFIX


def name_dead_letter_topic(column: type[F]) -> Concat:
    """Return a subscription's `dead_letters.default_topic` in SQL. Pass `OuterRef` in a subquery."""
    subscription = Replace(column("name"), Value("/"), Value("_"), output_field=TextField())
    return Concat(
        column("topic__name"), Value("-"), subscription, Value(TOPIC_SUFFIX), output_field=TextField()
    )
