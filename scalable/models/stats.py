"""The last measured stats of topics and subscriptions, and their history."""

from django.db import models

from scalable.domain.stats import Rates
from scalable.models.subscriptions import Subscription
from scalable.models.topics import Topic


class TopicStats(models.Model):
    """A topic's last measurement. The collector measures the topic again at `due_at_ms`.

    The figures cannot be null, so an unknown figure is stored as 0 with a flag. Read such figures
    through the `known_` properties, which return None instead.
    """

    topic = models.OneToOneField(Topic, on_delete=models.CASCADE, primary_key=True, related_name="stats")
    due_at_ms = models.BigIntegerField()
    active_at_ms = models.BigIntegerField()
    measured_at_ms = models.BigIntegerField(null=True)
    msg_rate_in = models.FloatField(db_default=0)
    byte_rate_in = models.FloatField(db_default=0)
    msg_rate_out = models.FloatField(db_default=0)
    byte_rate_out = models.FloatField(db_default=0)
    backlog = models.PositiveBigIntegerField(db_default=0)
    storage_bytes = models.PositiveBigIntegerField(db_default=0)
    active_segments = models.PositiveIntegerField(db_default=0)
    lag_ms = models.PositiveBigIntegerField(db_default=0)
    is_backlog_known = models.BooleanField(default=True, db_default=True)
    has_rates = models.BooleanField(default=True, db_default=True)
    has_lag = models.BooleanField(default=True, db_default=True)
    is_stale = models.BooleanField(default=False, db_default=False)
    counts_entries = models.BooleanField(default=False, db_default=False)

    def __str__(self) -> str:
        return f"Stats of topic #{self.pk}"

    @property
    def known_rates(self) -> Rates | None:
        rates = Rates(self.msg_rate_in, self.byte_rate_in, self.msg_rate_out, self.byte_rate_out)
        return rates if self.has_rates else None

    @property
    def known_lag_ms(self) -> int | None:
        return self.lag_ms if self.has_lag else None


class SubscriptionStats(models.Model):
    """A subscription's last measurement. `acknowledged` counts messages by segment id.

    `stalled_since_ms` is the start of the lag if the last two measurements agree on it, and otherwise 0.
    `consumers_seen_at_ms` is the last measurement that found consumers, and is written when they are gone.
    `sizing` is a `SizingRecord`, some of whose figures have columns too.
    Unknown figures are stored as in `TopicStats`.
    """

    subscription = models.OneToOneField(
        Subscription, on_delete=models.CASCADE, primary_key=True, related_name="stats"
    )
    backlog = models.PositiveBigIntegerField(default=0)
    backlog_exact = models.BooleanField(default=True, db_default=True)
    lag_ms = models.PositiveBigIntegerField(default=0)
    lag_exact = models.BooleanField(default=True, db_default=True)
    stalled_since_ms = models.BigIntegerField(default=0, db_default=0)
    ack_rate = models.FloatField(default=0)
    consumer_capacity = models.FloatField(default=0, db_default=0)
    suggested_consumers = models.PositiveIntegerField(default=1, db_default=1)
    consumers = models.PositiveIntegerField(default=0, db_default=0)
    consumers_seen_at_ms = models.BigIntegerField(null=True)
    steady_ms = models.PositiveIntegerField(default=0, db_default=0)
    pending_messages = models.PositiveIntegerField(default=0, db_default=0)
    blocked_keys = models.PositiveIntegerField(default=0, db_default=0)
    failing_keys = models.PositiveIntegerField(default=0, db_default=0)
    acknowledged = models.JSONField(default=dict)
    sizing = models.JSONField(null=True)
    has_lag = models.BooleanField(default=True, db_default=True)
    has_ack_rate = models.BooleanField(default=True, db_default=True)
    is_backlog_known = models.BooleanField(default=True, db_default=True)

    def __str__(self) -> str:
        return f"Stats of subscription #{self.pk}"

    @property
    def known_lag_ms(self) -> int | None:
        return self.lag_ms if self.has_lag else None

    @property
    def known_ack_rate(self) -> float | None:
        return self.ack_rate if self.has_ack_rate else None


class TopicDelta(models.Model):
    """A topic's traffic during one step, and the change in its levels. Idle steps have no row."""

    pk = models.CompositePrimaryKey("topic_id", "step_ms", "start_ms")
    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, db_index=False)
    step_ms = models.IntegerField()
    start_ms = models.BigIntegerField()
    messages_in = models.PositiveBigIntegerField(db_default=0)
    bytes_in = models.PositiveBigIntegerField(db_default=0)
    messages_out = models.PositiveBigIntegerField(db_default=0)
    bytes_out = models.PositiveBigIntegerField(db_default=0)
    backlog = models.BigIntegerField(db_default=0)
    storage_bytes = models.BigIntegerField(db_default=0)
    active_segments = models.IntegerField(db_default=0)

    class Meta:
        indexes = [models.Index(fields=["step_ms", "start_ms"], name="topic_delta_by_age")]

    def __str__(self) -> str:
        return f"Topic #{self.topic_id} at {self.start_ms}"


class SubscriptionDelta(models.Model):
    """The change in a subscription's backlog and lag during one step.

    While a subscription is stalled, its `lag_ms` counts as 0, and the lag follows from `stalled_since_ms`.
    `lacks_lag` is 1 where the lag became unknown, and -1 where it became known again.
    """

    pk = models.CompositePrimaryKey("subscription_id", "step_ms", "start_ms")
    subscription = models.ForeignKey(Subscription, on_delete=models.CASCADE, db_index=False)
    step_ms = models.IntegerField()
    start_ms = models.BigIntegerField()
    backlog = models.BigIntegerField()
    lag_ms = models.BigIntegerField()
    stalled_since_ms = models.BigIntegerField(db_default=0)
    lacks_lag = models.SmallIntegerField(db_default=0)

    class Meta:
        indexes = [models.Index(fields=["step_ms", "start_ms"], name="subscription_delta_by_age")]

    def __str__(self) -> str:
        return f"Subscription #{self.subscription_id} at {self.start_ms}"


class ConsumerPeriod(models.Model):
    """A period in which a subscription's consumers and its suggestion did not change. The last has no end.

    It outlives the subscription, whose usage still counts. An attached topic has no suggestion.
    """

    subscription_key = models.BigIntegerField()
    incarnation = models.BigIntegerField()
    name = models.TextField()
    from_ms = models.BigIntegerField()
    to_ms = models.BigIntegerField(null=True)
    consumers = models.PositiveIntegerField()
    suggested = models.PositiveIntegerField(null=True)

    class Meta:
        indexes = [
            models.Index(fields=["subscription_key", "from_ms"], name="consumer_period_by_start"),
            models.Index(fields=["incarnation", "to_ms"], name="consumer_period_by_topic"),
            models.Index(fields=["to_ms"], name="consumer_period_by_age"),
        ]

    def __str__(self) -> str:
        return f"Consumers of subscription #{self.subscription_key} from {self.from_ms}"


class StatsGap(models.Model):
    """A period in which the collector did not run. One row has no real end, and starts at the last run."""

    to_ms = models.BigIntegerField(primary_key=True)
    from_ms = models.BigIntegerField()

    def __str__(self) -> str:
        return f"No stats from {self.from_ms} to {self.to_ms}"


class TopicGap(models.Model):
    """A `Gap` in the history of one topic. It outlives the topic, whose usage still counts."""

    pk = models.CompositePrimaryKey("incarnation", "from_ms")
    incarnation = models.BigIntegerField()
    from_ms = models.BigIntegerField()
    to_ms = models.BigIntegerField()
    has_levels = models.BooleanField()

    class Meta:
        indexes = [models.Index(fields=["to_ms"], name="topic_gap_by_age")]

    def __str__(self) -> str:
        return f"No stats of topic #{self.incarnation} from {self.from_ms} to {self.to_ms}"
