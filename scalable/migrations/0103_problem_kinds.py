"""The kinds `capacity` and `storage` were part of `quota`. Webhooks and silences go on covering them."""

from django.db import migrations

EXTEND_WEBHOOKS = """
UPDATE scalable_webhook SET kinds = kinds || '{capacity,storage}' WHERE 'quota' = ANY(kinds)
"""
# The kind `migration` no longer exists. It stays where it is the only one, because no kinds mean all kinds.
DROP_MIGRATION_KIND = """
UPDATE scalable_webhook SET kinds = array_remove(kinds, 'migration') WHERE 'migration' <> ANY(kinds)
"""
# Problems of the new kinds are warnings, and the cluster itself has no storage problems.
COPY_SILENCES = """
INSERT INTO scalable_silence (kind, tenant, namespace, topic, resource_id, cause, severity, note, created_by,
                              created_at_ms, ends_at_ms)
SELECT added.kind, tenant, namespace, topic, resource_id, cause, severity, note, created_by,
       created_at_ms, ends_at_ms
FROM scalable_silence s
JOIN (VALUES ('capacity', ARRAY['runs_out']), ('storage', ARRAY['small_batches', 'large_batches']))
     AS added (kind, causes) ON s.cause IS NULL OR s.cause = ANY(added.causes)
WHERE s.kind = 'quota' AND s.severity IS DISTINCT FROM 'critical'
  AND (s.tenant <> '' OR added.kind = 'capacity')
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0102_problem_history")]

    operations = [
        migrations.RunSQL([EXTEND_WEBHOOKS, DROP_MIGRATION_KIND, COPY_SILENCES], migrations.RunSQL.noop)
    ]
