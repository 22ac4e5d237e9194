from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0111_topic_writers")]
    operations = [
        migrations.AddField("namespace", "deletion_protection", models.BooleanField(null=True)),
        migrations.AddField("topic", "deletion_protection", models.BooleanField(null=True)),
    ]
