"""Add role mappings, the profiles of external users and the client addresses of audit events."""

from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0036_limits"),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.CreateModel(
            name="MappedRole",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.CharField(max_length=512)),
                ("role", models.CharField(max_length=255)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("kind", "name"), name="mapped_role_unique"),
                    models.CheckConstraint(
                        condition=models.Q(kind__in=["group", "certificate", "token"]) & ~models.Q(name=""),
                        name="mapped_role_name",
                    ),
                    models.CheckConstraint(
                        condition=~models.Q(role__regex="^(user:|topic:|$)"), name="mapped_role_role"
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="ExternalProfile",
            fields=[
                (
                    "user",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="profile",
                        serialize=False,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("display_name", models.CharField(max_length=512)),
                ("groups", ArrayField(models.CharField(max_length=512))),
            ],
        ),
        migrations.AddField(
            model_name="auditevent",
            name="address",
            field=models.CharField(blank=True, db_default="", max_length=64),
        ),
    ]
