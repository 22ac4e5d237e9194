from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0050_sizing")]
    operations = [migrations.AddField("subscription", "was_shared", models.BooleanField(db_default=False))]
