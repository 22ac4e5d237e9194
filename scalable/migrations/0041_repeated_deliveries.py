from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0040_narrower_grants")]
    operations = [
        migrations.AddField("assignment", "delivered_generation", models.BigIntegerField(db_default=-1)),
        migrations.AddField("assignment", "is_transactional", models.BooleanField(db_default=False)),
    ]
