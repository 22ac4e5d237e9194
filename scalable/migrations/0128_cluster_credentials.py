from django.db import migrations, models

from scalable.models.credentials import CredentialField


class Migration(migrations.Migration):
    dependencies = [("scalable", "0127_attached_backlog_quotas")]
    operations = [
        migrations.AddField("attachedcluster", "token_saved_at", models.DateTimeField(null=True)),
        migrations.AddField("attachedcluster", "client_certificate", models.TextField(db_default="")),
        migrations.AddField("attachedcluster", "client_key", CredentialField(null=True)),  # type: ignore[misc]
        migrations.AddField("attachedcluster", "oauth2", models.JSONField(null=True)),
        migrations.AddField("attachedcluster", "client_secret", CredentialField(null=True)),  # type: ignore[misc]
        migrations.AddField("attachedcluster", "renewal", models.JSONField(null=True)),
    ]
