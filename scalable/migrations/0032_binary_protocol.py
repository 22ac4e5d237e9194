"""Record the nodes' listeners for Pulsar's protocol, and the version and address of their clients."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0031_payload_tables")]

    operations = [
        migrations.AddField(model, name, models.CharField(blank=True, db_default="", max_length=255))
        for model, name in (
            ("node", "binary_url"),
            ("node", "binary_tls_url"),
            ("clientconnection", "client_version"),
            ("clientconnection", "address"),
        )
    ]
