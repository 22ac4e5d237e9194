"""Add replicated subscriptions. See docs/design/replicated-subscriptions.md."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0022_pulsar_storage")]
    operations = [
        migrations.AddField(
            "subscription", "replicated", models.BooleanField(db_default=False, default=False)
        ),
        migrations.AddConstraint(
            "subscription",
            models.CheckConstraint(
                condition=models.Q(replicated=False) | ~models.Q(type="CHECKPOINT"),
                name="subscription_replicated",
            ),
        ),
        migrations.CreateModel(
            name="SubscriptionReplication",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "subscription",
                    models.OneToOneField("scalable.subscription", on_delete=models.CASCADE, related_name="+"),
                ),
                ("created_by_peer", models.BooleanField(default=False)),
                ("revision", models.BigIntegerField(default=0)),
                ("scans", models.JSONField(default=dict)),
                ("peer_timelines", models.JSONField(default=list)),
                ("conflict", models.TextField(default="")),
                ("conflict_installation_id", models.TextField(default="")),
                ("exchanged_at", models.DateTimeField(null=True)),
                ("swept_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="OriginProgress",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "stream",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        "scalable.subscription", on_delete=models.CASCADE, related_name="+", db_index=False
                    ),
                ),
                ("stream", models.TextField()),
                ("steps", models.JSONField()),
                ("version", models.BigIntegerField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=["subscription", "version"], name="origin_progress_version"
                    )
                ]
            },
        ),
    ]
