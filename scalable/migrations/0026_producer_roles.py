"""Keep deduplication state per role, so that one role cannot change another's."""

from django.db import migrations

ROLES = """
-- The owner of existing state is unknown, so its role is empty. Each role that uses the name starts from a
-- copy of that state, once, and is then listed in `heirs`.
ALTER TABLE segment_producer
    ADD role text NOT NULL DEFAULT '',
    ADD heirs text[] NOT NULL DEFAULT '{}',
    DROP CONSTRAINT segment_producer_key,
    ADD CONSTRAINT segment_producer_key UNIQUE (incarnation, name, role),
    ADD CONSTRAINT segment_producer_heirs CHECK (role = '' OR heirs = '{}');
"""
DROP_ROLES = """
DELETE FROM segment_producer p USING segment_producer later
WHERE (later.incarnation, later.name) = (p.incarnation, p.name)
  AND (later.used_at, later.producer_id) > (p.used_at, p.producer_id);
ALTER TABLE segment_producer DROP role, DROP heirs, ADD CONSTRAINT segment_producer_key UNIQUE (incarnation, name);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0025_topic_migrations")]
    operations = [migrations.RunSQL(ROLES, DROP_ROLES)]
