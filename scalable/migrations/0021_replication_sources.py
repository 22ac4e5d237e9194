"""Track the progress of origin streams on both ends of a link."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0020_batch_origin")]
    operations = [
        migrations.AddField("replicationlink", "confirmed", models.JSONField(null=True)),
        migrations.AddField("replicationlink", "rejected", models.JSONField(default=list)),
        migrations.CreateModel(
            name="ReplicationSource",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("lineage_id", models.CharField(max_length=32)),
                ("version", models.CharField(max_length=32)),
                ("state", models.JSONField(null=True)),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="replication_sources", to="scalable.topic"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "lineage_id"), name="replication_source_unique")
                ]
            },
        ),
    ]
