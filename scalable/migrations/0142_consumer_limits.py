from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0141_write_pauses")]
    operations = [
        migrations.AddField("namespace", "consumer_limits", models.JSONField(null=True)),
        migrations.AddField("topic", "consumer_limits", models.JSONField(null=True)),
        migrations.AddField("subscription", "consumer_limits", models.JSONField(null=True)),
        migrations.AddField("subscriptionstats", "sizing", models.JSONField(null=True)),
    ]
