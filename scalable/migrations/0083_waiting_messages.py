from django.db import migrations

CREATE = """
-- Where a topic's search for deletable batches continues. Without a row, it starts again.
CREATE TABLE segment_trim_search (
    incarnation bigint NOT NULL,
    purpose     text NOT NULL,
    progress    jsonb NOT NULL,
    CONSTRAINT segment_trim_search_pkey PRIMARY KEY (incarnation, purpose)
);

-- The cursors that have set messages aside. `incarnation` is the topic's.
CREATE TABLE segment_set_aside_cursor (
    cursor_id    bigint PRIMARY KEY REFERENCES segment_cursor ON DELETE CASCADE,
    incarnation  bigint NOT NULL,
    subscription text NOT NULL
);
CREATE INDEX segment_set_aside_subscription ON segment_set_aside_cursor (incarnation, subscription);
INSERT INTO segment_set_aside_cursor
SELECT c.cursor_id, l.incarnation, c.subscription FROM segment_cursor c JOIN segment_log l USING (log_id)
WHERE c.cursor_id = ANY (ARRAY(SELECT cursor_id FROM segment_position WHERE set_aside > 0));
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0082_pending_indexes")]
    operations = [migrations.RunSQL(CREATE, "DROP TABLE segment_trim_search, segment_set_aside_cursor")]
