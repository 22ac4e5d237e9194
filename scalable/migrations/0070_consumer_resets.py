from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0069_skipped_ranges")]
    operations = [
        migrations.AddField("assignment", "delivered_to", models.TextField(db_default="", blank=True)),
        migrations.AddField("consumerregistration", "reset_at", models.DateTimeField(null=True)),
    ]
