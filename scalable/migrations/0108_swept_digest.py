from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0107_prefetch_limits")]

    operations = [
        migrations.AddField(
            model_name="subscriptionreplication",
            name="swept_digest",
            field=models.TextField(blank=True, db_default=""),
        ),
    ]
