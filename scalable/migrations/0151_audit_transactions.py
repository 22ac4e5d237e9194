from django.db import migrations, models

CURRENT_TRANSACTION = models.Func(
    template="pg_current_xact_id()::text::bigint", output_field=models.BigIntegerField()
)


class Migration(migrations.Migration):
    dependencies = [("scalable", "0150_temporary_grants")]
    operations = [
        # A new column with this default would rewrite the table.
        migrations.AddField("auditevent", "transaction_id", models.BigIntegerField(null=True)),
        migrations.AlterField(
            "auditevent", "transaction_id", models.BigIntegerField(null=True, db_default=CURRENT_TRANSACTION)
        ),
        migrations.AddIndex(
            "auditevent",
            models.Index(
                fields=["transaction_id"],
                condition=models.Q(transaction_id__isnull=False),
                name="audit_by_transaction",
            ),
        ),
    ]
