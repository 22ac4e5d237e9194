"""Let frequent statements skip the dead rows that an old snapshot keeps. See docs/design/storage.md."""

from django.db import migrations

CREATE = """
-- No pending key of the subscription is due before due_at_ms. Without a row, the floor is 0.
CREATE TABLE scalable_pendingfloor (
    subscription_id bigint NOT NULL REFERENCES scalable_subscription ON DELETE CASCADE,
    due_at_ms       bigint NOT NULL,
    CONSTRAINT scalable_pendingfloor_pkey PRIMARY KEY (subscription_id, due_at_ms)
);

-- An upper bound of the owner's open transactions, as of its last begin. Without a row, they are counted.
CREATE TABLE transaction_tally (
    owner          text NOT NULL,
    revision       bigint GENERATED ALWAYS AS IDENTITY,
    transaction_id uuid NOT NULL,
    at_most        bigint NOT NULL,
    CONSTRAINT transaction_tally_pkey PRIMARY KEY (owner, revision)
);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0092_waiting_links")]
    operations = [migrations.RunSQL(CREATE, "DROP TABLE scalable_pendingfloor, transaction_tally")]
