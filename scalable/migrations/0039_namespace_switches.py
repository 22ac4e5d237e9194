"""Let a namespace turn on the automatic creation of topics and the deduplication of Pulsar producers."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0038_connection_segments")]

    operations = [
        migrations.AddField("namespace", name, models.BooleanField(null=True))
        for name in ("auto_create_topics", "deduplication")
    ]
