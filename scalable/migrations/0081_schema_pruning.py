from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0080_subscription_seek_id")]
    operations = [
        migrations.AddField("topicschema", "pruning_id", models.UUIDField(null=True)),
        migrations.AddField("topicschema", "is_pruned", models.BooleanField(db_default=False)),
    ]
