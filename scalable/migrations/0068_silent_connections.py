from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0067_known_consumers")]

    operations = [migrations.AddField("clientconnection", "is_silent", models.BooleanField(db_default=False))]
