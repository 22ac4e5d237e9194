"""Record when service tokens were last used, and when expired ones were refused."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0104_node_tls_statuses")]

    operations = [
        migrations.AddField("servicetoken", "last_used_at", models.DateTimeField(null=True)),
        migrations.AddField("servicetoken", "refused_since", models.DateTimeField(null=True)),
        migrations.AddField("servicetoken", "last_refused_at", models.DateTimeField(null=True)),
        migrations.AddIndex("servicetoken", models.Index(fields=["last_used_at"], name="token_by_use")),
        migrations.AddIndex(
            "servicetoken", models.Index(fields=["last_refused_at"], name="token_by_refusal")
        ),
    ]
