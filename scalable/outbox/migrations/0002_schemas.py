from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable_outbox", "0001_initial")]
    operations = [
        migrations.AddField("message", "schema_version", models.IntegerField(null=True)),
        migrations.AddField("message", "schema_type", models.TextField(null=True)),
        migrations.AddField("message", "schema_definition", models.TextField(null=True)),
    ]
