from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0143_rate_limits")]
    operations = [
        migrations.AddField("installation", "checked_since", models.DateTimeField(null=True)),
        migrations.AddField("topic", "checked_offsets", models.JSONField(null=True)),
    ]
