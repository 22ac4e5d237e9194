from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0144_checked_messages")]
    operations = [
        migrations.AddField("clientconnection", "client_id", models.TextField(blank=True, db_default="")),
    ]
