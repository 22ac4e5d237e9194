from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0137_failed_messages")]
    operations = [
        migrations.CreateModel(
            "ConsumerPeriod",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("subscription_key", models.BigIntegerField()),
                ("incarnation", models.BigIntegerField()),
                ("name", models.TextField()),
                ("from_ms", models.BigIntegerField()),
                ("to_ms", models.BigIntegerField(null=True)),
                ("consumers", models.PositiveIntegerField()),
                ("suggested", models.PositiveIntegerField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(fields=["subscription_key", "from_ms"], name="consumer_period_by_start"),
                    models.Index(fields=["incarnation", "to_ms"], name="consumer_period_by_topic"),
                    models.Index(fields=["to_ms"], name="consumer_period_by_age"),
                ]
            },
        ),
        migrations.AddField("capacityusage", "subscriptions", models.JSONField(db_default=[])),
    ]
