from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models
from django.db.models import F, Value
from django.db.models.functions import MD5, Concat


class Migration(migrations.Migration):
    dependencies = [("scalable", "0149_inspection")]
    operations = [
        migrations.CreateModel(
            name="TemporaryGrant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(blank=True, default="", max_length=255)),
                ("topic", models.CharField(blank=True, default="", max_length=255)),
                ("role", models.CharField(max_length=255)),
                ("actions", ArrayField(models.CharField(max_length=16))),
                ("ends_at", models.DateTimeField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        F("tenant"),
                        MD5(Concat("namespace", Value("/"), "topic", Value("/"), "role")),
                        name="temporary_grant_unique",
                    )
                ]
            },
        )
    ]
