"""Record the connections of producers and queue consumers."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0003_initial_data")]
    operations = [
        migrations.CreateModel(
            name="ClientConnection",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("incarnation", models.BigIntegerField(db_index=True)),
                ("subscription_id", models.BigIntegerField(null=True)),
                ("name", models.CharField(max_length=255)),
                ("connected_at_ms", models.BigIntegerField()),
                (
                    "node",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="connections", to="scalable.node"
                    ),
                ),
            ],
        ),
    ]
