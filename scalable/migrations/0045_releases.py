"""Record the versions of the database and of its processes."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0044_problems"),
    ]

    operations = [
        migrations.CreateModel(
            name="Release",
            fields=[
                ("version", models.TextField(primary_key=True, serialize=False)),
                ("oldest_compatible_version", models.TextField()),
            ],
        ),
        migrations.AddField(
            model_name="heartbeat",
            name="version",
            field=models.TextField(blank=True, db_default=""),
        ),
        migrations.AddField(
            model_name="node",
            name="version",
            field=models.TextField(blank=True, db_default=""),
        ),
    ]
