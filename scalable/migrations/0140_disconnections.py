import django.db.models.deletion
from django.db import migrations, models

CREATE = """
CREATE TABLE segment_revoked_claim (
    cursor_id          bigint NOT NULL REFERENCES segment_cursor ON DELETE CASCADE,
    session            text NOT NULL,
    cursor_incarnation bigint NOT NULL,
    consumer           text NOT NULL,
    offsets            int8multirange NOT NULL,
    CONSTRAINT segment_revoked_claim_pkey PRIMARY KEY (cursor_id, session)
);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0139_team_webhooks")]

    operations = [
        migrations.RunSQL(CREATE, "DROP TABLE segment_revoked_claim"),
        migrations.AddField("clientconnection", "is_evicted", models.BooleanField(db_default=False)),
        migrations.CreateModel(
            name="Disconnection",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "name",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("session_id", models.CharField(max_length=255)),
                (
                    "subscription",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="disconnections",
                        to="scalable.subscription",
                    ),
                ),
            ],
        ),
    ]
