import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0142_consumer_limits"),
    ]

    operations = [
        migrations.CreateModel(
            name="RateBooking",
            fields=[
                (
                    "subscription",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="rate_booking",
                        serialize=False,
                        to="scalable.subscription",
                    ),
                ),
                ("booked_until", models.DateTimeField()),
                ("waited_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.AddField(
            model_name="subscription",
            name="rate_limit",
            field=models.PositiveIntegerField(null=True),
        ),
        migrations.AddIndex(
            model_name="subscription",
            index=models.Index(
                condition=models.Q(("rate_limit__isnull", False)), fields=["id"], name="subscription_limited"
            ),
        ),
    ]
