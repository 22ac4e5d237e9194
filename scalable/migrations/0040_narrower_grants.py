"""Add the roles of subscriptions and the read and metrics grants, and record whose access work depends on."""

import django.contrib.postgres.fields
from django.db import migrations, models

SUBJECTS = """
ALTER TABLE transaction_header
    ADD subject jsonb,  -- The caller who began it. It is aborted if they lose their access.
    DROP CONSTRAINT transaction_header_abort_reason_check,
    ADD CHECK (abort_reason IN ('client', 'admin', 'timeout', 'fenced', 'conflict', 'revoked'));
UPDATE scalable_servicetoken SET issuer = created_by WHERE starts_with(created_by, 'user:');
"""
DROP_SUBJECTS = "ALTER TABLE transaction_header DROP subject"


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0039_namespace_switches"),
    ]

    operations = [
        migrations.RemoveConstraint(
            model_name="grant",
            name="grant_never_in_system",
        ),
        migrations.RemoveConstraint(
            model_name="grant",
            name="grant_actions",
        ),
        migrations.AddField(
            model_name="servicetoken",
            name="issuer",
            field=models.CharField(blank=True, db_default="", default="", max_length=255),
        ),
        migrations.AddField(
            model_name="sparkjob",
            name="subject",
            field=models.JSONField(null=True),
        ),
        migrations.AddField(
            model_name="subscription",
            name="roles",
            field=django.contrib.postgres.fields.ArrayField(
                base_field=models.CharField(max_length=255), db_default=["*"], default=list, size=None
            ),
        ),
        migrations.AddIndex(
            model_name="servicetoken",
            index=models.Index(fields=["issuer"], name="token_by_issuer"),
        ),
        migrations.AddConstraint(
            model_name="grant",
            constraint=models.CheckConstraint(
                condition=~models.Q(actions=[])
                & models.Q(
                    actions__contained_by=[
                        "produce",
                        "consume",
                        "read",
                        "lookup",
                        "admin",
                        "replicate",
                        "metrics",
                    ]
                ),
                name="grant_actions",
            ),
        ),
        migrations.AddConstraint(
            model_name="grant",
            constraint=models.CheckConstraint(
                condition=~models.Q(tenant="system") | models.Q(namespace="", actions=["metrics"]),
                name="grant_never_in_system",
            ),
        ),
        migrations.RunSQL(SUBJECTS, DROP_SUBJECTS),
    ]
