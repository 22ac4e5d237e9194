"""Store the current problems, and the thresholds of topics and namespaces."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0043_token_revocation")]

    operations = [
        migrations.AddField(model_name="namespace", name="thresholds", field=models.JSONField(null=True)),
        migrations.AddField(model_name="topic", name="thresholds", field=models.JSONField(null=True)),
        migrations.CreateModel(
            name="Problem",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("severity", models.CharField(max_length=8)),
                ("tenant", models.CharField(blank=True, max_length=255)),
                ("namespace", models.CharField(blank=True, max_length=255)),
                ("topic", models.CharField(blank=True, max_length=255)),
                ("incarnation", models.BigIntegerField(null=True)),
                ("subject", models.TextField(blank=True)),
                ("summary", models.TextField()),
                ("fix", models.TextField()),
                ("details", models.JSONField()),
                ("started_at_ms", models.BigIntegerField()),
                ("found_at_ms", models.BigIntegerField()),
                ("is_open", models.BooleanField()),
            ],
            options={
                "indexes": [models.Index(fields=["topic"], name="problem_by_topic")],
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("incarnation__isnull", False)),
                        fields=("incarnation", "kind", "subject"),
                        name="problem_of_topic",
                    ),
                    models.UniqueConstraint(
                        condition=models.Q(("incarnation", None)),
                        fields=("kind", "tenant", "namespace", "subject"),
                        name="problem_of_scope",
                    ),
                ],
            },
        ),
    ]
