import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0128_cluster_credentials"),
    ]

    operations = [
        migrations.CreateModel(
            name="ClassicNamespace",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("remote_name", models.TextField()),
                ("tenant", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("tried_at", models.DateTimeField(null=True)),
                ("listed_at", models.DateTimeField(null=True)),
                ("error", models.TextField(null=True)),
                ("has_reports", models.BooleanField(default=True)),
                ("excess_topics", models.PositiveIntegerField(default=0)),
                ("invalid_topics", models.PositiveIntegerField(default=0)),
                (
                    "cluster",
                    models.ForeignKey(
                        db_constraint=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="classic_namespaces",
                        to="scalable.attachedcluster",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="ClassicTopic",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("partition_count", models.PositiveIntegerField(null=True)),
                ("digest", models.TextField()),
                ("assessment", models.JSONField(null=True)),
                ("msg_rate_in", models.FloatField(null=True)),
                ("msg_rate_out", models.FloatField(null=True)),
                ("msg_backlog", models.BigIntegerField(null=True)),
                ("storage_size", models.BigIntegerField(null=True)),
                ("reason_count", models.PositiveSmallIntegerField(null=True)),
                (
                    "namespace",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="topics",
                        to="scalable.classicnamespace",
                    ),
                ),
            ],
        ),
        migrations.AddConstraint(
            model_name="classicnamespace",
            constraint=models.UniqueConstraint(
                fields=("cluster", "remote_name"), name="classic_namespace_name"
            ),
        ),
        migrations.AddConstraint(
            model_name="classictopic",
            constraint=models.UniqueConstraint(fields=("namespace", "name"), name="classic_topic_name"),
        ),
    ]
