"""Record the mappings that a token was issued through, and the time up to which a user's tokens are void."""

import django.contrib.postgres.fields
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0042_sought_stamps"),
    ]

    operations = [
        migrations.AddField(
            model_name="servicetoken",
            name="issuer_mappings",
            field=django.contrib.postgres.fields.ArrayField(
                base_field=models.TextField(), blank=True, db_default=[], default=list, size=None
            ),
        ),
        migrations.CreateModel(
            name="TokenCutoff",
            fields=[
                ("role", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("changed_at", models.DateTimeField()),
            ],
        ),
    ]
