from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("scalable", "0138_consumer_history")]
    operations = [
        migrations.CreateModel(
            "WebhookOrigin",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("origin", models.TextField(unique=True)),
            ],
        ),
        migrations.AddField("webhook", "owner", models.TextField(blank=True, db_default="", default="")),
        migrations.AddField("webhook", "origin", models.TextField(blank=True, db_default="", default="")),
        migrations.AddConstraint(
            "webhook", models.UniqueConstraint(fields=["owner", "name"], name="webhook_unique")
        ),
        migrations.AlterField("webhook", "name", models.CharField(max_length=40)),
    ]
