from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0074_losses_and_stats_gaps")]
    operations = [
        migrations.AddField(
            "auditevent", "token_id", models.CharField(max_length=64, db_default="", blank=True)
        ),
    ]
