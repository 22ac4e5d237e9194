from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0136_dead_letter_starts")]
    operations = [migrations.AddField("topic", "has_failed_messages", models.BooleanField(db_default=False))]
