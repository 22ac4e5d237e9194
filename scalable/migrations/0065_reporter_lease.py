from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0064_key_shared_connections")]

    operations = [
        migrations.CreateModel(
            "ReporterLease",
            [
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("holder", models.CharField(max_length=255)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("expires_at", models.DateTimeField()),
            ],
        )
    ]
