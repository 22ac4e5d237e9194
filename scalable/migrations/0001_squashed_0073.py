"""Create the schema and the initial data of a new database.

Keep the name of this file: every database of version 0.3 has it in `django_migrations`.
"""

import re
import uuid
from typing import Any

import django.contrib.postgres.constraints
import django.contrib.postgres.functions
import django.contrib.postgres.indexes
import django.db.models.expressions
import django.db.models.functions.datetime
import django.db.models.functions.text
from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.contrib.postgres.operations import BtreeGistExtension, TrigramExtension
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import StateApps
from django.utils import timezone

import scalable.models.credentials

STORAGE = """
-- One row per segment. There is no foreign key to the metadata, because its check could deadlock an append
-- with a layout change.
CREATE TABLE segment_log (
    log_id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation   bigint NOT NULL,
    segment_id    bigint NOT NULL,
    hash_start    integer NOT NULL,
    hash_end      integer NOT NULL,
    start_offset  bigint NOT NULL DEFAULT 0,
    end_offset    bigint,  -- NULL until the log is terminated.
    created_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    terminated_at timestamptz,
    pin_floor     bigint NOT NULL DEFAULT 0,  -- No open transaction has a lower first offset.
    kept_bytes    bigint NOT NULL DEFAULT 0,  -- The size of the batches below start_offset.
    stamped       boolean NOT NULL DEFAULT false,
    checks_leases boolean NOT NULL DEFAULT false,
    CONSTRAINT segment_log_kept CHECK (kept_bytes >= 0),
    CONSTRAINT segment_log_key UNIQUE (incarnation, segment_id),
    CONSTRAINT segment_log_range CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535),
    CONSTRAINT segment_log_terminated CHECK ((end_offset IS NULL) = (terminated_at IS NULL)),
    CONSTRAINT segment_log_offsets CHECK (0 <= start_offset AND start_offset <= coalesce(end_offset, start_offset))
);

-- One immutable row per record batch.
CREATE TABLE segment_batch (
    log_id         bigint NOT NULL,
    base_offset    bigint NOT NULL,
    count          integer NOT NULL,
    hash_min       integer NOT NULL,
    hash_max       integer NOT NULL,
    producer_id    bigint,                -- NULL if the batch is not deduplicated.
    first_sequence bigint NOT NULL,
    last_sequence  bigint NOT NULL,
    end_bytes      bigint NOT NULL,       -- Running total of payload sizes, so a log's size needs two rows.
    payload        bytea,
    appended_at    timestamptz NOT NULL,  -- Never decreases within a log.
    deliver_at_ms  bigint,                -- Unix time of a delayed delivery.
    transaction_id uuid,
    origin         text,                  -- The origin stream of a replicated batch.
    ledger_id      bigint,
    entry_id       bigint,
    checksum       bigint,
    end_entry_bytes bigint,               -- Running total of entry_bytes. NULL means 0.
    entry_bytes    integer,
    origin_start   bigint,
    payload_id     bigint,
    payload_bytes  integer,
    payload_table  smallint,
    CONSTRAINT segment_batch_pkey PRIMARY KEY (log_id, base_offset)
);
-- Compression is left to the producers.
ALTER TABLE segment_batch ALTER payload SET STORAGE EXTERNAL;
CREATE INDEX segment_batch_producer ON segment_batch (log_id, producer_id, last_sequence) WHERE producer_id IS NOT NULL;
CREATE INDEX segment_batch_entry ON segment_batch (log_id, ledger_id, entry_id) WHERE ledger_id IS NOT NULL;
CREATE INDEX segment_batch_delayed ON segment_batch (log_id, deliver_at_ms) WHERE deliver_at_ms IS NOT NULL;
CREATE INDEX segment_batch_payload ON segment_batch (payload_table, payload_id) INCLUDE (payload_bytes)
    WHERE payload_table IS NOT NULL;
ALTER TABLE segment_batch ADD CONSTRAINT segment_batch_one_payload CHECK (
    (num_nonnulls(payload), num_nonnulls(payload_table, payload_id, payload_bytes),
     num_nonnulls(ledger_id, entry_id, checksum, entry_bytes)) IN ((1, 0, 0), (0, 3, 0), (0, 0, 4))) NOT VALID;

-- A name gets a new id after its state expires, so its earlier batches no longer count as duplicates.
CREATE TABLE segment_producer (
    producer_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation bigint NOT NULL,
    name        text NOT NULL,
    expiry      text NOT NULL CHECK (expiry IN ('close', 'idle', 'never')),
    used_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    role        text NOT NULL DEFAULT '',
    heirs       text[] NOT NULL DEFAULT '{}',  -- The roles that have copied a state without a role.
    CONSTRAINT segment_producer_heirs CHECK (role = '' OR heirs = '{}'),
    CONSTRAINT segment_producer_key UNIQUE (incarnation, name, role)
);
CREATE INDEX segment_producer_used ON segment_producer (expiry, used_at);

-- One row per producer and log that it wrote to. The row outlives a pruned log.
CREATE TABLE segment_sequence (
    producer_id       bigint NOT NULL REFERENCES segment_producer ON DELETE CASCADE,
    log_id            bigint NOT NULL,
    hash_start        integer NOT NULL,
    hash_end          integer NOT NULL,
    deleted_sequence  bigint NOT NULL,  -- The last sequence in the log's deleted batches, or -1.
    ancestor_sequence bigint NOT NULL,  -- No ancestor stored a higher sequence in this hash range.
    aborted_sequence  bigint NOT NULL DEFAULT -1,  -- The last in the deleted aborted batches, also of ancestors.
    CONSTRAINT segment_sequence_pkey PRIMARY KEY (producer_id, log_id)
);
CREATE INDEX segment_sequence_log ON segment_sequence (log_id, producer_id);

-- Each cursor gets its own block of incarnations, so it rejects acknowledgements meant for another cursor,
-- including a deleted one with the same name.
CREATE SEQUENCE segment_incarnation INCREMENT BY 1048576 START WITH 1048576;

-- A cursor's fencing tokens. A new owner increases `generation`. A seek or skip increments `incarnation`.
CREATE TABLE segment_cursor (
    cursor_id    bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    log_id       bigint NOT NULL,
    subscription text NOT NULL,
    incarnation  bigint NOT NULL DEFAULT nextval('segment_incarnation'),
    generation   bigint NOT NULL DEFAULT 0,
    hash_start   integer NOT NULL DEFAULT 0,
    hash_end     integer NOT NULL DEFAULT 65535,
    CONSTRAINT segment_cursor_hashes CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535),
    CONSTRAINT segment_cursor_key UNIQUE (log_id, subscription, hash_start)
);
ALTER SEQUENCE segment_incarnation OWNED BY segment_cursor.incarnation;

-- A cursor's state. Each change inserts a row with a higher key and deletes the old one. Updates would pile
-- up dead versions under one index key, and readers would visit them all while an old snapshot blocks vacuum.
CREATE TABLE segment_position (
    cursor_id   bigint NOT NULL,
    incarnation bigint NOT NULL,
    position    bigint NOT NULL,             -- Every earlier message is acknowledged.
    revision    bigint NOT NULL DEFAULT 0,
    frontier    bigint NOT NULL,             -- No message from here on was claimed or acknowledged.
    pending     bigint NOT NULL DEFAULT 0,   -- Number of unacknowledged messages below the frontier.
    ranges      integer NOT NULL DEFAULT 0,  -- Number of rows in segment_pending.
    due_floor   timestamptz NOT NULL DEFAULT '-infinity',  -- No pending range is due earlier.
    undelivered integer NOT NULL DEFAULT 0,  -- Estimated number of pending ranges that were never delivered.
    missed_from bigint,                      -- Where a trim first took unacknowledged messages since a seek or commit.
    set_aside   integer NOT NULL DEFAULT 0,  -- Number of pending rows with a key id.
    passed      bigint NOT NULL DEFAULT 0,   -- Below this offset, the cursor has no other pending rows.
    CONSTRAINT segment_position_set_aside CHECK (set_aside BETWEEN 0 AND ranges AND passed <= frontier),
    CONSTRAINT segment_position_pkey PRIMARY KEY (cursor_id, incarnation, position, revision),
    CONSTRAINT segment_position_frontier CHECK (position <= frontier AND pending <= frontier - position),
    CONSTRAINT segment_position_pending CHECK (
        pending >= ranges AND (pending = 0) = (ranges = 0) AND (pending = 0) = (position = frontier))
);

-- Disjoint unacknowledged ranges [first_offset, end_offset) below the frontier, each within one batch. A range
-- can be claimed from `due_at`, when its lease or delay ends. Lookups start at the cursor's position or
-- due_floor to avoid dead rows.
CREATE TABLE segment_pending (
    cursor_id    bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL,
    batch_offset bigint NOT NULL,
    due_at       timestamptz NOT NULL,
    deliveries   integer NOT NULL,
    session      text,
    consumer     text,
    reported     boolean NOT NULL DEFAULT true,  -- Whether the consumer has reported what became of the latest claim.
    unreported   integer NOT NULL DEFAULT 0,     -- How many of the deliveries ended without a report.
    key_id       bigint,                         -- NULL unless the message is set aside.
    CONSTRAINT segment_pending_unreported CHECK (unreported BETWEEN 0 AND deliveries),
    CONSTRAINT segment_pending_set_aside CHECK (key_id IS NULL OR end_offset = first_offset + 1),
    CONSTRAINT segment_pending_pkey PRIMARY KEY (cursor_id, first_offset),
    CONSTRAINT segment_pending_range CHECK (batch_offset <= first_offset AND first_offset < end_offset),
    CONSTRAINT segment_pending_held CHECK (deliveries >= 0 AND (session IS NULL) = (consumer IS NULL))
);
CREATE INDEX segment_pending_key ON segment_pending (key_id, (cursor_id + 0), first_offset) WHERE key_id IS NOT NULL;
CREATE INDEX segment_pending_due ON segment_pending (cursor_id, due_at, first_offset);

-- The newest stamp of each topic that has them. Like segment_position, it is replaced instead of updated.
CREATE TABLE segment_stamp (
    incarnation bigint NOT NULL,
    stamp       timestamptz NOT NULL,
    CONSTRAINT segment_stamp_pkey PRIMARY KEY (incarnation, stamp)
);

-- A row is inserted before its Pulsar topic is created, and deleted after that topic.
CREATE TABLE segment_pulsar_topic (
    name            text PRIMARY KEY,
    log_id          bigint UNIQUE REFERENCES segment_log ON DELETE SET NULL,
    is_created      boolean NOT NULL DEFAULT false,
    floor_ledger_id bigint NOT NULL DEFAULT 0,
    floor_entry_id  bigint NOT NULL DEFAULT 0,
    swept_offset    bigint NOT NULL DEFAULT 0,  -- The log's start offset when the floor was computed.
    unused_since    timestamptz,
    CONSTRAINT segment_pulsar_topic_unused CHECK (log_id IS NULL OR unused_since IS NULL)
);

-- The floors that wait for the end of the backup window.
CREATE TABLE segment_pulsar_floor (
    name        text NOT NULL REFERENCES segment_pulsar_topic ON DELETE CASCADE,
    ledger_id   bigint NOT NULL,
    entry_id    bigint NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (name, ledger_id, entry_id)
);

CREATE SEQUENCE segment_payload_id;

-- One row for each of the tables segment_payload_0, segment_payload_1 and so on.
CREATE TABLE segment_payload_table (
    number       smallint PRIMARY KEY,
    state        text NOT NULL DEFAULT 'free',
    generation   smallint NOT NULL DEFAULT 0,  -- 0 for appended payloads, and 1 for moved ones.
    max_bytes    bigint NOT NULL DEFAULT 0,    -- An open table of this size accepts no more payloads.
    opened_at    timestamptz,
    closed_at    timestamptz,
    measured_at  timestamptz,
    sparse_since timestamptz,
    moved_bytes  bigint NOT NULL DEFAULT 0,    -- These two are totals over all uses of the table.
    truncations  bigint NOT NULL DEFAULT 0,
    CONSTRAINT segment_payload_table_state CHECK (state IN ('free', 'open', 'closed', 'retired')),
    CONSTRAINT segment_payload_table_generation CHECK (generation IN (0, 1))
);
CREATE UNIQUE INDEX segment_payload_table_open ON segment_payload_table (generation) WHERE state = 'open';
"""
PAYLOAD_TABLE = """
CREATE TABLE segment_payload_{number} (payload_id bigint PRIMARY KEY, payload bytea NOT NULL)
    WITH (autovacuum_enabled = false, toast.autovacuum_enabled = false);
ALTER TABLE segment_payload_{number} ALTER payload SET STORAGE EXTERNAL;
INSERT INTO segment_payload_table (number) VALUES ({number});
"""
OPEN_FIRST_TABLE = """
UPDATE segment_payload_table
SET state = 'open', opened_at = now(), max_bytes = 2 * pg_size_bytes(current_setting('max_wal_size'))
WHERE number = 0;
"""
TRANSACTIONS = """
CREATE TABLE transaction_header (
    transaction_id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    owner          text NOT NULL,
    state          text NOT NULL DEFAULT 'OPEN' CHECK (state IN ('OPEN', 'COMMITTED', 'ABORTED')),
    abort_reason   text CHECK (abort_reason IN ('client', 'admin', 'timeout', 'fenced', 'conflict', 'revoked')),
    label          text,
    epoch          bigint,
    attempt        bigint,
    started_at     timestamptz NOT NULL,
    expires_at     timestamptz NOT NULL,
    ended_at       timestamptz,
    incarnations   bigint[],  -- The topics that the transaction used. NULL until it ends.
    attempt_key    text,      -- A begin with the same label, epoch and key returns this transaction.
    subject        jsonb,     -- The caller who began it. It is aborted if they lose their access.
    CONSTRAINT transaction_header_end CHECK ((state = 'OPEN') = (ended_at IS NULL)),
    CONSTRAINT transaction_header_reason CHECK ((state = 'ABORTED') = (abort_reason IS NOT NULL)),
    CONSTRAINT transaction_header_in_time CHECK (state <> 'COMMITTED' OR ended_at < expires_at),
    CONSTRAINT transaction_header_epoch CHECK (
        (epoch IS NULL) = (attempt IS NULL) AND (epoch IS NULL OR label IS NOT NULL))
);
CREATE SEQUENCE transaction_attempt OWNED BY transaction_header.attempt;
CREATE INDEX transaction_header_open ON transaction_header (owner, expires_at) WHERE ended_at IS NULL;
CREATE INDEX transaction_header_ended ON transaction_header (state, ended_at) WHERE ended_at IS NOT NULL;
CREATE UNIQUE INDEX transaction_header_attempt ON transaction_header (owner, label)
WHERE ended_at IS NULL AND epoch IS NOT NULL;

-- A log that an open transaction has written to. Readers stop at the lowest first_offset.
CREATE TABLE transaction_participant (
    transaction_id uuid NOT NULL,
    log_id         bigint NOT NULL,
    first_offset   bigint NOT NULL,
    CONSTRAINT transaction_participant_pkey PRIMARY KEY (transaction_id, log_id)
);
CREATE INDEX transaction_participant_log ON transaction_participant (log_id, first_offset);

-- Offsets that an open transaction will acknowledge. A hold is void once its cursor is reset or deleted.
CREATE TABLE transaction_hold (
    transaction_id     uuid NOT NULL,
    cursor_id          bigint NOT NULL,
    cursor_incarnation bigint NOT NULL,
    subscription_id    bigint NOT NULL,
    offsets            int8multirange NOT NULL CHECK (NOT isempty(offsets)),
    position           bigint NOT NULL DEFAULT 0,  -- The commit also acknowledges everything below it.
    generation         bigint NOT NULL DEFAULT 0,  -- The owners of later generations wait for the hold.
    restarts           boolean NOT NULL DEFAULT true,
    CONSTRAINT transaction_hold_pkey PRIMARY KEY (transaction_id, cursor_id)
);
CREATE INDEX transaction_hold_cursor ON transaction_hold (cursor_id, upper(offsets));

-- The last epoch that was committed under a label, and the topics of its last commit that used any.
CREATE TABLE transaction_label (
    owner        text NOT NULL,
    label        text NOT NULL,
    epoch        bigint NOT NULL,
    incarnations bigint[] NOT NULL,
    committed_at timestamptz NOT NULL,
    CONSTRAINT transaction_label_pkey PRIMARY KEY (owner, label)
);

-- Disjoint ranges [first_offset, end_offset) of complete batches that aborted transactions wrote.
CREATE TABLE segment_aborted (
    log_id       bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL CHECK (first_offset < end_offset),
    CONSTRAINT segment_aborted_pkey PRIMARY KEY (log_id, end_offset)
);
"""
METADATA = """
-- The change log for namespace watches, written by a trigger.
CREATE TABLE scalable_topicchange (
    id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    namespace_id   bigint NOT NULL,
    name           varchar(255) NOT NULL,
    transaction_id xid8 NOT NULL DEFAULT pg_current_xact_id(),
    changed_at     timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX topicchange_by_transaction ON scalable_topicchange (namespace_id, transaction_id);

ALTER TABLE scalable_namespace ADD CONSTRAINT namespace_has_tenant
FOREIGN KEY (tenant) REFERENCES scalable_tenant (name) DEFERRABLE INITIALLY DEFERRED;

ALTER TABLE scalable_grant ADD CONSTRAINT grant_has_tenant
FOREIGN KEY (tenant) REFERENCES scalable_tenant (name) DEFERRABLE INITIALLY DEFERRED;

-- The expressions must match the query in scalable_check_coverage.
CREATE INDEX segment_active_coverage ON scalable_segment
USING gist (int8range(topic_id, topic_id, '[]'), int8range(hash_start, hash_end, '[]'))
WHERE (state || '') = 'ACTIVE';

-- One row per uninterrupted run of the database. The id is its start as Unix time in microseconds, because
-- a sequence would repeat values after a restore.
CREATE TABLE scalable_timeline (
    id          bigint PRIMARY KEY,
    fingerprint text NOT NULL,
    has_ends    boolean NOT NULL DEFAULT false
);

-- The counters that a topic had when the next timeline started.
CREATE TABLE scalable_timelineend (
    topic_id    bigint NOT NULL,
    timeline_id bigint NOT NULL,
    counters    jsonb NOT NULL,
    PRIMARY KEY (topic_id, timeline_id)
);

ALTER TABLE scalable_topic SET (fillfactor = 70);
ALTER TABLE scalable_topicstats SET (fillfactor = 45);
ALTER TABLE scalable_subscriptionstats SET (fillfactor = 45);
ALTER TABLE scalable_problem SET (fillfactor = 45);
ALTER TABLE scalable_topicdelta SET (fillfactor = 70);
ALTER TABLE scalable_subscriptiondelta SET (fillfactor = 70);
"""
PAYLOAD_TABLES = "".join(PAYLOAD_TABLE.format(number=number) for number in range(32))
CREATE = STORAGE + PAYLOAD_TABLES + OPEN_FIRST_TABLE + TRANSACTIONS + METADATA
TABLES = ", ".join(re.findall(r"CREATE TABLE (\w+)", CREATE))
DROP = f"DROP TABLE {TABLES} CASCADE; DROP SEQUENCE segment_payload_id"


def finish_tables(apps: StateApps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """Create the indexes and foreign keys now, so that Django records the migration in its transaction.

    Otherwise an interruption could leave all tables behind, without the record that it was applied.
    """
    while schema_editor.deferred_sql:
        schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


def create_initial_data(apps: StateApps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """Create the built-in tenants and namespaces, and the topic of load samples, already split in eight."""
    now, child_ids, width = timezone.now(), list(range(1, 9)), 65536 // 8

    def create(model: str, **fields: Any) -> Any:
        return apps.get_model("scalable", model).objects.create(created_at=now, **fields)

    apps.get_model("scalable", "AccessStamp").objects.create(id=1, stamp=uuid.uuid4())
    create("Tenant", name="public")
    create("Tenant", name="system")
    create("Namespace", tenant="public", name="default")
    # The load pipeline never needs samples that are more than an hour old.
    namespace = create("Namespace", tenant="system", name="load", retention_seconds=3600)
    topic = create(
        "Topic",
        namespace=namespace,
        name="samples",
        epoch=1,
        revision=2,
        next_segment_id=9,
        active_segments=8,
        sealed_segments=1,
        quota={"storage_bytes": 2**30, "action": "drop_oldest"},  # In case the load pipeline stops.
    )
    create(
        "Segment",
        topic=topic,
        segment_id=0,
        hash_start=0,
        hash_end=65535,
        state="SEALED",
        created_epoch=0,
        sealed_epoch=1,
        sealed_at=now,
        child_ids=child_ids,
    )
    for segment_id in child_ids:
        create(
            "Segment",
            topic=topic,
            segment_id=segment_id,
            hash_start=(segment_id - 1) * width,
            hash_end=segment_id * width - 1,
            state="ACTIVE",
            parent_ids=[0],
            created_epoch=1,
        )
    schema_editor.execute("""
        INSERT INTO segment_log (incarnation, segment_id, hash_start, hash_end, end_offset, terminated_at)
        SELECT topic_id, segment_id, hash_start, hash_end, CASE state WHEN 'SEALED' THEN 0 END, sealed_at
          FROM scalable_segment ORDER BY segment_id
    """)
    # Pending checks would block later schema changes in the same transaction.
    schema_editor.connection.check_constraints()


class Migration(migrations.Migration):
    initial = True
    dependencies = [("auth", "0012_alter_user_first_name_max_length")]
    operations = [
        BtreeGistExtension(),
        TrigramExtension(),
        migrations.CreateModel(
            name="Namespace",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("auto_scale_policy", models.JSONField(null=True)),
                ("session_grace_seconds", models.FloatField(null=True)),
                ("retention_seconds", models.BigIntegerField(null=True)),
                ("deleting", models.BooleanField(default=False)),
                ("created_at", models.DateTimeField()),
                ("quota", models.JSONField(null=True)),
                ("storage_backend", models.TextField(blank=True, db_default="", default="")),
                ("limits", models.JSONField(null=True)),
                ("auto_create_topics", models.BooleanField(null=True)),
                ("deduplication", models.BooleanField(null=True)),
                ("thresholds", models.JSONField(null=True)),
                ("schema_strategy", models.TextField(blank=True, db_default="", default="")),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("tenant", "name"), name="namespace_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("session_grace_seconds", None),
                            ("session_grace_seconds__gte", 0),
                            _connector="OR",
                        ),
                        name="namespace_session_grace",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("retention_seconds", None), ("retention_seconds__gte", -1), _connector="OR"
                        ),
                        name="namespace_retention",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("storage_backend__in", ["", "postgres", "pulsar"])),
                        name="namespace_storage_backend",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="LoadWatermark",
            fields=[
                ("reporter", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("watermark", models.DateTimeField()),
                ("updated_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Node",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("url", models.CharField(max_length=255)),
                ("started_at", models.DateTimeField()),
                ("heartbeat_at", models.DateTimeField(db_index=True)),
                ("binary_url", models.CharField(blank=True, db_default="", max_length=255)),
                ("binary_tls_url", models.CharField(blank=True, db_default="", max_length=255)),
                ("limit_use", models.JSONField(null=True)),
                ("version", models.TextField(blank=True, db_default="")),
                ("usage", models.JSONField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="RetiredCount",
            fields=[
                ("name", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("count", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="ServiceToken",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("token_id", models.CharField(max_length=64, unique=True)),
                ("role", models.CharField(max_length=255)),
                ("created_by", models.CharField(max_length=255)),
                ("created_at", models.DateTimeField()),
                ("expires_at", models.DateTimeField(null=True)),
                ("revoked_at", models.DateTimeField(null=True)),
                ("issuer", models.CharField(blank=True, db_default="", default="", max_length=255)),
                (
                    "issuer_mappings",
                    ArrayField(
                        base_field=models.TextField(), blank=True, db_default=[], default=list, size=None
                    ),
                ),
            ],
            options={
                "indexes": [
                    models.Index(
                        condition=models.Q(("revoked_at__isnull", False)),
                        fields=["token_id"],
                        name="revoked_tokens",
                    ),
                    models.Index(fields=["issuer"], name="token_by_issuer"),
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("token_id", ""), _negated=True), models.Q(("role", ""), _negated=True)
                        ),
                        name="service_token_named",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("revoked_at", None), ("revoked_at__gte", models.F("created_at")), _connector="OR"
                        ),
                        name="service_token_revoked",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="SparkJob",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=32)),
                ("state", models.CharField(max_length=16)),
                ("options", models.JSONField()),
                ("actor", models.CharField(max_length=300)),
                ("created_at", models.DateTimeField()),
                ("started_at", models.DateTimeField(null=True)),
                ("ended_at", models.DateTimeField(null=True)),
                ("seen_at", models.DateTimeField(null=True)),
                ("runner", models.CharField(blank=True, default="", max_length=300)),
                ("attempts", models.PositiveSmallIntegerField(default=0)),
                ("cancel_requested", models.BooleanField(default=False)),
                ("stages_done", models.PositiveIntegerField(default=0)),
                ("stages_total", models.PositiveIntegerField(default=0)),
                ("tasks_done", models.PositiveIntegerField(default=0)),
                ("tasks_total", models.PositiveIntegerField(default=0)),
                ("result", models.JSONField(null=True)),
                ("error", models.TextField(blank=True, default="")),
                ("subject", models.JSONField(null=True)),
            ],
            options={
                "indexes": [models.Index(fields=["-created_at", "id"], name="job_by_time")],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("kind__in", ["daily_report", "compact", "policy_replay"])),
                        name="job_kind",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["QUEUED", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"])
                        ),
                        name="job_state",
                    ),
                    models.UniqueConstraint(
                        condition=models.Q(("state__in", ["QUEUED", "RUNNING"])),
                        fields=("kind",),
                        name="job_one_unfinished_per_kind",
                    ),
                    models.UniqueConstraint(
                        condition=models.Q(("state", "RUNNING")), fields=("state",), name="job_one_running"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("ended_at", None), ("state__in", ["QUEUED", "RUNNING"])),
                            models.Q(
                                models.Q(("state__in", ["QUEUED", "RUNNING"]), _negated=True),
                                ("ended_at__isnull", False),
                            ),
                            _connector="OR",
                        ),
                        name="job_finished_has_end_time",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("state", "RUNNING"), _negated=True),
                            models.Q(models.Q(("runner", ""), _negated=True), ("seen_at__isnull", False)),
                            _connector="OR",
                        ),
                        name="job_running_has_runner",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("stages_done__lte", models.F("stages_total")),
                            ("tasks_done__lte", models.F("tasks_total")),
                        ),
                        name="job_counts",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="Tenant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255, unique=True)),
                (
                    "admin_roles",
                    ArrayField(base_field=models.CharField(max_length=255), default=list, size=None),
                ),
                ("created_at", models.DateTimeField()),
                ("limits", models.JSONField(null=True)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("name", ""), _negated=True), name="tenant_named"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("name", "system"), _negated=True), ("admin_roles", []), _connector="OR"
                        ),
                        name="tenant_system_has_no_admins",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="AccessStamp",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("stamp", models.UUIDField()),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="access_stamp_singleton")
                ]
            },
        ),
        migrations.CreateModel(
            name="AuditEvent",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField()),
                ("actor", models.CharField(max_length=300)),
                ("action", models.CharField(max_length=64)),
                ("target", models.CharField(max_length=1024)),
                ("before", models.JSONField(null=True)),
                ("after", models.JSONField(null=True)),
                ("request_id", models.CharField(blank=True, default="", max_length=64)),
                ("outcome", models.CharField(max_length=64)),
                ("address", models.CharField(blank=True, db_default="", max_length=64)),
            ],
            options={
                "indexes": [
                    models.Index(fields=["at"], name="audit_by_time"),
                    models.Index(fields=["target", "-id"], name="audit_by_target"),
                    models.Index(fields=["actor", "-id"], name="audit_by_actor"),
                    models.Index(fields=["action", "-id"], name="audit_by_action"),
                    models.Index(fields=["outcome", "-id"], name="audit_by_outcome"),
                ]
            },
        ),
        migrations.CreateModel(
            name="Grant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(blank=True, default="", max_length=255)),
                ("topic", models.CharField(blank=True, default="", max_length=255)),
                ("role", models.CharField(max_length=255)),
                ("actions", ArrayField(base_field=models.CharField(max_length=16), size=None)),
                ("created_at", models.DateTimeField()),
            ],
            options={
                "indexes": [models.Index(fields=["tenant", "namespace"], name="grant_by_scope")],
                "constraints": [
                    models.UniqueConstraint(
                        models.F("tenant"),
                        django.db.models.functions.text.MD5(
                            django.db.models.functions.text.Concat(
                                "namespace", models.Value("/"), "topic", models.Value("/"), "role"
                            )
                        ),
                        name="grant_unique",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("tenant", ""), _negated=True),
                            models.Q(("role", ""), _negated=True),
                            models.Q(
                                ("topic", ""), models.Q(("namespace", ""), _negated=True), _connector="OR"
                            ),
                        ),
                        name="grant_scope",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("actions", []), _negated=True),
                            (
                                "actions__contained_by",
                                ["produce", "consume", "read", "lookup", "admin", "replicate", "metrics"],
                            ),
                        ),
                        name="grant_actions",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("tenant", "system"), _negated=True),
                            models.Q(("actions", ["metrics"]), ("namespace", "")),
                            _connector="OR",
                        ),
                        name="grant_never_in_system",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="IdempotentRequest",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("role", models.CharField(max_length=255)),
                ("key", models.CharField(max_length=255)),
                ("fingerprint", models.CharField(max_length=64)),
                ("status", models.IntegerField(null=True)),
                ("is_done", models.BooleanField(db_default=False)),
                ("body", models.TextField(default="")),
                ("headers", models.JSONField(default=dict)),
                ("expires_at", models.DateTimeField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("role", "key"), name="idempotent_request_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("status", None),
                            models.Q(("status__gte", 200), ("status__lt", 500)),
                            _connector="OR",
                        ),
                        name="idempotent_request_status",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="TopicTombstone",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("topic", models.TextField()),
                ("deleted_at", models.DateTimeField(db_default=django.db.models.functions.datetime.Now())),
                ("requested_at", models.DateTimeField(null=True)),
            ],
            options={
                "indexes": [
                    django.contrib.postgres.indexes.HashIndex(fields=["topic"], name="tombstone_topic")
                ]
            },
        ),
        migrations.CreateModel(
            name="LoginLink",
            fields=[
                (
                    "user",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        serialize=False,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("digest", models.CharField(max_length=64, unique=True)),
                ("expires_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Heartbeat",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "kind", "name", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.TextField()),
                ("seen_at", models.DateTimeField()),
                ("version", models.TextField(blank=True, db_default="")),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("kind__in", ["worker", "beat"])), name="heartbeat_kind"
                    )
                ]
            },
        ),
        migrations.CreateModel(
            name="Schedule",
            fields=[
                ("name", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("description", models.TextField()),
                ("interval_seconds", models.FloatField()),
                ("next_run_at", models.DateTimeField()),
                ("paused", models.BooleanField(default=False)),
                ("run_requested", models.BooleanField(default=False)),
                ("last_run_at", models.DateTimeField(null=True)),
                ("last_duration_ms", models.PositiveBigIntegerField(null=True)),
                ("runs", models.PositiveBigIntegerField(default=0)),
                ("failures", models.PositiveBigIntegerField(default=0)),
                ("consecutive_failures", models.PositiveBigIntegerField(default=0)),
                ("last_failure_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(blank=True, default="")),
                ("last_idle_at", models.DateTimeField(null=True)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("interval_seconds__gt", 0)), name="schedule_interval"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("consecutive_failures__lte", models.F("failures")),
                            ("failures__lte", models.F("runs")),
                        ),
                        name="schedule_counts",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="LoadProgress",
            fields=[
                ("query", models.CharField(max_length=20, primary_key=True, serialize=False)),
                ("query_id", models.CharField(max_length=255)),
                ("batch_id", models.PositiveBigIntegerField()),
                ("duration_ms", models.PositiveBigIntegerField()),
                ("watermark_ms", models.PositiveBigIntegerField(null=True)),
                ("reported_at_ms", models.PositiveBigIntegerField()),
                ("malformed", models.PositiveBigIntegerField()),
                ("late", models.PositiveBigIntegerField()),
                ("future", models.PositiveBigIntegerField()),
                ("missing", models.PositiveBigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="PendingRollup",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("block_ms", models.BigIntegerField()),
                ("topic_ids", ArrayField(base_field=models.BigIntegerField(), size=None)),
                ("entries", models.PositiveBigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="Installation",
            fields=[
                ("id", models.SmallIntegerField(default=1, primary_key=True, serialize=False)),
                ("installation_id", models.CharField(max_length=32)),
                ("lineage_id", models.CharField(max_length=32)),
                ("signing_key", models.UUIDField(db_default=django.contrib.postgres.functions.RandomUUID())),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="installation_single_row")
                ]
            },
        ),
        migrations.CreateModel(
            name="Peer",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=64, unique=True)),
                ("url", models.TextField()),
                ("lineage_id", models.CharField(max_length=32, unique=True)),
                ("token", scalable.models.credentials.CredentialField()),
                ("ca_certificate", models.TextField(blank=True, default="")),
                ("client_certificate", models.TextField(blank=True, default="")),
                ("client_key", scalable.models.credentials.CredentialField()),
                ("updated_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="AttachedCluster",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=40, unique=True)),
                ("admin_url", models.CharField(max_length=500, unique=True)),
                ("token", scalable.models.credentials.CredentialField(null=True)),  # type: ignore[misc]
                ("ca_certificate", models.TextField(default="")),
                ("namespaces", ArrayField(base_field=models.TextField(), default=list, size=None)),
                ("mode", models.CharField(max_length=7)),
                ("detaching", models.BooleanField(default=False)),
                ("forced", models.BooleanField(default=False)),
                ("next_poll_at", models.DateTimeField(null=True)),
                ("polled_at", models.DateTimeField(null=True)),
                ("reachable", models.BooleanField(default=True)),
                ("error", models.TextField(null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("next_sample_sequence", models.BigIntegerField(default=0)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("mode__in", ("observe", "advise", "manage"))),
                        name="attached_cluster_mode",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("name__regex", "^[a-z0-9][a-z0-9_-]{0,39}$")),
                        name="attached_cluster_name",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="Process",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "kind", "name", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.TextField()),
                ("is_running", models.BooleanField(default=False)),
                ("started_at", models.DateTimeField()),
                ("restarts", models.PositiveBigIntegerField(default=0)),
                ("last_restart_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(blank=True, default="")),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("last_restart_at", None), ("restarts", 0)),
                            models.Q(("last_restart_at__isnull", False), ("restarts__gt", 0)),
                            _connector="OR",
                        ),
                        name="process_restarts",
                    )
                ]
            },
        ),
        migrations.CreateModel(
            name="MappedRole",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("name", models.CharField(max_length=512)),
                ("role", models.CharField(max_length=255)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("kind", "name"), name="mapped_role_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("kind__in", ["group", "certificate", "token"]),
                            models.Q(("name", ""), _negated=True),
                        ),
                        name="mapped_role_name",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("role__regex", "^(user:|topic:|$)"), _negated=True),
                        name="mapped_role_role",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="ExternalProfile",
            fields=[
                (
                    "user",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="profile",
                        serialize=False,
                        to=settings.AUTH_USER_MODEL,
                    ),
                ),
                ("display_name", models.CharField(max_length=512)),
                ("groups", ArrayField(base_field=models.CharField(max_length=512), size=None)),
            ],
        ),
        migrations.CreateModel(
            name="TokenCutoff",
            fields=[
                ("role", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("changed_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Problem",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("kind", models.CharField(max_length=16)),
                ("severity", models.CharField(max_length=8)),
                ("tenant", models.CharField(blank=True, max_length=255)),
                ("namespace", models.CharField(blank=True, max_length=255)),
                ("topic", models.CharField(blank=True, max_length=255)),
                ("incarnation", models.BigIntegerField(null=True)),
                ("subject", models.TextField(blank=True)),
                ("summary", models.TextField()),
                ("fix", models.TextField()),
                ("details", models.JSONField()),
                ("started_at_ms", models.BigIntegerField()),
                ("found_at_ms", models.BigIntegerField()),
                ("is_open", models.BooleanField()),
            ],
            options={
                "indexes": [models.Index(fields=["topic"], name="problem_by_topic")],
                "constraints": [
                    models.UniqueConstraint(
                        condition=models.Q(("incarnation__isnull", False)),
                        fields=("incarnation", "kind", "subject"),
                        name="problem_of_topic",
                    ),
                    models.UniqueConstraint(
                        condition=models.Q(("incarnation", None)),
                        fields=("kind", "tenant", "namespace", "subject"),
                        name="problem_of_scope",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="Release",
            fields=[
                ("version", models.TextField(primary_key=True, serialize=False)),
                ("oldest_compatible_version", models.TextField()),
            ],
        ),
        migrations.CreateModel(
            name="Webhook",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=40, unique=True)),
                ("url", scalable.models.credentials.CredentialField(verbose_name="URL")),
                ("secret", scalable.models.credentials.CredentialField()),
                ("format", models.CharField(max_length=8)),
                ("scope", models.TextField()),
                ("kinds", ArrayField(base_field=models.TextField(), size=None)),
                ("console_url", models.TextField()),
                ("muted_until", models.DateTimeField(null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("last_error", models.TextField(null=True)),
                ("delivered", models.BigIntegerField(default=0)),
                ("failed", models.BigIntegerField(default=0)),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("name__regex", "^[a-z0-9][a-z0-9_-]{0,39}$")), name="webhook_name"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("format__in", ("json", "slack"))), name="webhook_format"
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="QuotaStamp",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("stamp", models.UUIDField()),
            ],
        ),
        migrations.CreateModel(
            name="ReporterLease",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("holder", models.CharField(max_length=255)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("expires_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="DailyReport",
            fields=[
                ("day", models.DateField(primary_key=True, serialize=False)),
                ("created_at_ms", models.BigIntegerField()),
                ("from_ms", models.BigIntegerField()),
                ("to_ms", models.BigIntegerField()),
                ("step_ms", models.IntegerField()),
                ("unreadable_files", models.IntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="KnownConsumer",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("digest", models.CharField(max_length=64)),
                ("request_id", models.BigIntegerField()),
            ],
            options={
                "indexes": [
                    django.contrib.postgres.indexes.HashIndex(fields=["digest"], name="known_consumer_digest")
                ]
            },
        ),
        migrations.CreateModel(
            name="Topic",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("epoch", models.BigIntegerField()),
                ("revision", models.BigIntegerField(default=1)),
                ("next_segment_id", models.BigIntegerField()),
                ("properties", models.JSONField(default=dict)),
                ("auto_scale_policy", models.JSONField(null=True)),
                ("session_grace_seconds", models.FloatField(null=True)),
                ("retention_seconds", models.BigIntegerField(null=True)),
                ("created_at", models.DateTimeField()),
                ("last_split_at", models.DateTimeField(null=True)),
                ("last_merge_at", models.DateTimeField(null=True)),
                ("last_rebucket_at", models.DateTimeField(null=True)),
                ("next_sweep_at", models.DateTimeField(null=True)),
                ("idle_sweeps", models.PositiveSmallIntegerField(db_default=0)),
                ("active_segments", models.IntegerField(db_default=0)),
                ("sealed_segments", models.IntegerField(db_default=0)),
                ("msg_rate_in", models.FloatField(db_default=0)),
                (
                    "namespace",
                    models.ForeignKey(
                        on_delete=models.PROTECT, related_name="topics", to="scalable.namespace"
                    ),
                ),
                ("dropped_messages", models.PositiveBigIntegerField(db_default=0)),
                ("expired_messages", models.PositiveBigIntegerField(db_default=0)),
                ("expired_subscriptions", models.PositiveBigIntegerField(db_default=0)),
                ("quota", models.JSONField(null=True)),
                ("trimmed_messages", models.PositiveBigIntegerField(db_default=0)),
                ("unsubscribed_at", models.DateTimeField(null=True)),
                ("storage_backend", models.TextField(blank=True, db_default="", default="")),
                ("uses_reserve", models.BooleanField(db_default=False, default=False)),
                ("thresholds", models.JSONField(null=True)),
                ("schema_strategy", models.TextField(blank=True, db_default="", default="")),
            ],
            options={
                "indexes": [
                    django.contrib.postgres.indexes.GinIndex(
                        fields=["properties"], name="topic_properties", opclasses=["jsonb_path_ops"]
                    ),
                    django.contrib.postgres.indexes.GinIndex(
                        django.contrib.postgres.indexes.OpClass(
                            django.db.models.functions.text.Upper("name"), name="gin_trgm_ops"
                        ),
                        name="topic_name_trigrams",
                    ),
                    models.Index(fields=["namespace", "created_at", "name"], name="topic_by_creation"),
                    models.Index(fields=["namespace", "active_segments", "name"], name="topic_by_segments"),
                    models.Index(fields=["namespace", "msg_rate_in", "name"], name="topic_by_rate"),
                ],
                "constraints": [
                    models.UniqueConstraint(fields=("namespace", "name"), name="topic_unique"),
                    models.CheckConstraint(
                        condition=models.Q(("epoch__gte", 0), ("next_segment_id__gte", 1)),
                        name="topic_counters",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("session_grace_seconds", None),
                            ("session_grace_seconds__gte", 0),
                            _connector="OR",
                        ),
                        name="topic_session_grace",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("retention_seconds", None), ("retention_seconds__gte", -1), _connector="OR"
                        ),
                        name="topic_retention",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("storage_backend__in", ["", "postgres", "pulsar"])),
                        name="topic_storage_backend",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="TopicMigration",
            fields=[
                ("id", models.BigIntegerField(primary_key=True, serialize=False)),
                ("topic", models.TextField()),
                ("source", models.TextField()),
                ("state", models.CharField(max_length=16)),
                ("details", models.JSONField()),
                ("lease_token", models.BigIntegerField(default=0)),
                ("due_at", models.DateTimeField(null=True)),
                ("created_at", models.DateTimeField()),
                ("ended_at", models.DateTimeField(null=True)),
                (
                    "namespace",
                    models.ForeignKey(
                        null=True, on_delete=models.SET_NULL, related_name="+", to="scalable.namespace"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(
                                ("ended_at", None),
                                ("namespace__isnull", False),
                                ("state__in", ["COPYING", "READY", "VERIFYING", "TERMINATING"]),
                            ),
                            models.Q(("ended_at__isnull", False), ("state__in", ["COMPLETED", "CANCELLED"])),
                            _connector="OR",
                        ),
                        name="migration_state",
                    ),
                    models.UniqueConstraint(
                        django.db.models.functions.text.MD5("topic"),
                        condition=models.Q(("ended_at", None)),
                        name="migration_one_per_topic",
                    ),
                    models.UniqueConstraint(
                        django.db.models.functions.text.MD5("source"),
                        condition=models.Q(("ended_at", None)),
                        name="migration_one_per_source",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="ClientConnection",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("incarnation", models.BigIntegerField(db_index=True)),
                ("subscription_id", models.BigIntegerField(null=True)),
                ("name", models.CharField(max_length=255)),
                ("connected_at_ms", models.BigIntegerField()),
                (
                    "node",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="connections", to="scalable.node"
                    ),
                ),
                ("client_version", models.CharField(blank=True, db_default="", max_length=255)),
                ("address", models.CharField(blank=True, db_default="", max_length=255)),
                (
                    "segment_ids",
                    ArrayField(base_field=models.BigIntegerField(), blank=True, db_default=[], size=None),
                ),
                ("reader_group", models.CharField(blank=True, db_default="", max_length=255)),
                ("is_key_shared", models.BooleanField(db_default=False)),
            ],
        ),
        migrations.CreateModel(
            name="AnnouncedProblem",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("problem_id", models.BigIntegerField()),
                ("problem", models.JSONField()),
                (
                    "webhook",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=models.CASCADE,
                        related_name="announced",
                        to="scalable.webhook",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("webhook", "problem_id"), name="announced_once")
                ]
            },
        ),
        migrations.CreateModel(
            name="WebhookDelivery",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("message_id", models.UUIDField(default=uuid.uuid4)),
                ("event", models.CharField(max_length=20)),
                ("problem", models.JSONField(null=True)),
                ("created_at", models.DateTimeField()),
                ("state", models.CharField(default="pending", max_length=10)),
                ("attempts", models.PositiveIntegerField(default=0)),
                ("last_attempt_at", models.DateTimeField(null=True)),
                ("next_attempt_at", models.DateTimeField(null=True)),
                ("status", models.PositiveSmallIntegerField(null=True)),
                ("error", models.TextField(null=True)),
                (
                    "webhook",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="deliveries", to="scalable.webhook"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            (
                                "event__in",
                                ("problem.started", "problem.escalated", "problem.ended", "webhook.test"),
                            )
                        ),
                        name="delivery_event",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("state__in", ("pending", "delivered", "failed"))),
                        name="delivery_state",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("next_attempt_at__isnull", False), ("state", "pending")),
                            models.Q(
                                models.Q(("state", "pending"), _negated=True), ("next_attempt_at", None)
                            ),
                            _connector="OR",
                        ),
                        name="delivery_pending_has_next_attempt",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="Operation",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=8)),
                ("plan", models.JSONField()),
                ("phase", models.CharField(max_length=20)),
                ("outcome", models.CharField(max_length=9, null=True)),
                ("error", models.JSONField(null=True)),
                ("actor", models.CharField(max_length=255)),
                ("reason", models.CharField(max_length=255)),
                ("epoch", models.BigIntegerField(null=True)),
                ("lease_holder", models.CharField(max_length=255, null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("attempts", models.IntegerField(default=0)),
                ("timings", models.JSONField(default=dict)),
                ("created_at", models.DateTimeField()),
                ("finished_at", models.DateTimeField(null=True)),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="operations", to="scalable.topic"
                    ),
                ),
            ],
            options={
                "indexes": [
                    models.Index(fields=["topic", "-created_at"], name="operation_by_topic"),
                    models.Index(
                        condition=models.Q(("outcome", None)),
                        fields=["lease_expires_at"],
                        name="operation_unfinished",
                    ),
                    models.Index(
                        condition=models.Q(("outcome", None)),
                        fields=["topic"],
                        name="operation_unfinished_by_topic",
                    ),
                    models.Index(
                        condition=models.Q(("outcome__in", ["FAILED", "ABORTED"])),
                        fields=["topic", "finished_at"],
                        name="operation_failed_by_topic",
                    ),
                    models.Index(fields=["-created_at"], name="operation_by_time"),
                ]
            },
        ),
        migrations.CreateModel(
            name="PrunedSegment",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("hash_start", models.IntegerField()),
                ("hash_end", models.IntegerField()),
                ("parent_ids", ArrayField(base_field=models.BigIntegerField(), default=list, size=None)),
                ("child_ids", ArrayField(base_field=models.BigIntegerField(), default=list, size=None)),
                ("created_epoch", models.BigIntegerField()),
                ("sealed_epoch", models.BigIntegerField()),
                ("created_at", models.DateTimeField()),
                ("sealed_at", models.DateTimeField()),
                ("pruned_at", models.DateTimeField()),
                ("end_offset", models.BigIntegerField()),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="pruned_segments", to="scalable.topic"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "segment_id"), name="pruned_segment_unique")
                ]
            },
        ),
        migrations.CreateModel(
            name="Segment",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("hash_start", models.IntegerField()),
                ("hash_end", models.IntegerField()),
                (
                    "state",
                    models.CharField(choices=[("ACTIVE", "ACTIVE"), ("SEALED", "SEALED")], max_length=6),
                ),
                ("parent_ids", ArrayField(base_field=models.BigIntegerField(), default=list, size=None)),
                ("child_ids", ArrayField(base_field=models.BigIntegerField(), default=list, size=None)),
                (
                    "entry_bucket_splits",
                    ArrayField(base_field=models.IntegerField(), default=list, size=None),
                ),
                ("created_epoch", models.BigIntegerField()),
                ("sealed_epoch", models.BigIntegerField(default=0)),
                ("created_at", models.DateTimeField()),
                ("sealed_at", models.DateTimeField(null=True)),
                (
                    "topic",
                    models.ForeignKey(on_delete=models.CASCADE, related_name="segments", to="scalable.topic"),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "segment_id"), name="segment_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("hash_end__lte", 65535),
                            ("hash_start__gte", 0),
                            ("hash_start__lte", models.F("hash_end")),
                        ),
                        name="segment_range",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("sealed_at__isnull", True), ("sealed_epoch", 0), ("state", "ACTIVE")),
                            models.Q(
                                ("sealed_at__isnull", False), ("sealed_epoch__gt", 0), ("state", "SEALED")
                            ),
                            _connector="OR",
                        ),
                        name="segment_state",
                    ),
                    django.contrib.postgres.constraints.ExclusionConstraint(
                        condition=models.Q(("state", "ACTIVE")),
                        expressions=[
                            ("topic", "="),
                            (
                                models.Func(
                                    models.F("hash_start"),
                                    models.F("hash_end"),
                                    models.Value("[]"),
                                    function="int4range",
                                ),
                                "&&",
                            ),
                        ],
                        name="segment_active_ranges_disjoint",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="SegmentLoad",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("msg_rate_in", models.FloatField()),
                ("bytes_rate_in", models.FloatField()),
                ("msg_rate_out", models.FloatField()),
                ("bytes_rate_out", models.FloatField()),
                ("modified_at", models.DateTimeField()),
                ("topic", models.ForeignKey(on_delete=models.CASCADE, to="scalable.topic")),
                ("trend_rates", ArrayField(base_field=models.FloatField(), null=True, size=None)),
                ("trend_slopes", ArrayField(base_field=models.FloatField(), null=True, size=None)),
                ("as_of_ms", models.BigIntegerField(db_default=0)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "segment_id"), name="segment_load_unique")
                ]
            },
        ),
        migrations.CreateModel(
            name="Subscription",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                (
                    "type",
                    models.CharField(
                        choices=[("STREAM", "STREAM"), ("QUEUE", "QUEUE"), ("CHECKPOINT", "CHECKPOINT")],
                        max_length=10,
                    ),
                ),
                ("holds_pruning", models.BooleanField(default=True)),
                ("restored_generation", models.BigIntegerField(default=0)),
                ("assignment_generation", models.BigIntegerField(default=0)),
                ("created_at", models.DateTimeField()),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="subscriptions", to="scalable.topic"
                    ),
                ),
                ("multi_topic", models.BooleanField(db_default=False, default=False)),
                ("idle_since", models.DateTimeField(null=True)),
                ("missed_messages", models.PositiveBigIntegerField(db_default=0)),
                ("replicated", models.BooleanField(db_default=False, default=False)),
                ("remote_consumers", models.PositiveIntegerField(db_default=0, default=0)),
                ("skipped_messages", models.PositiveBigIntegerField(db_default=0)),
                ("pairing", models.JSONField(null=True)),
                (
                    "roles",
                    ArrayField(
                        base_field=models.CharField(max_length=255), db_default=["*"], default=list, size=None
                    ),
                ),
                ("exclusive", models.BooleanField(default=False)),
                ("was_shared", models.BooleanField(db_default=False)),
                ("has_deferred", models.BooleanField(db_default=False)),
                ("job_engine", models.CharField(max_length=10, null=True)),
                ("job_seen_at", models.DateTimeField(null=True)),
                ("job_interval_ms", models.BigIntegerField(db_default=0)),
            ],
            options={
                "indexes": [
                    models.Index(
                        condition=models.Q(("multi_topic", True)),
                        fields=["id"],
                        name="subscription_multi_topic",
                    )
                ],
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "name"), name="subscription_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("replicated", False),
                            models.Q(("type", "CHECKPOINT"), _negated=True),
                            _connector="OR",
                        ),
                        name="subscription_replicated",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("exclusive", False), ("type", "STREAM"), _connector="OR"),
                        name="subscription_exclusive",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="ControllerLease",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="lease",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("term", models.BigIntegerField(default=0)),
                ("acquired_at", models.DateTimeField(null=True)),
                ("node", models.ForeignKey(null=True, on_delete=models.SET_NULL, to="scalable.node")),
            ],
        ),
        migrations.CreateModel(
            name="Evaluation",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="evaluation",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("due_at", models.DateTimeField(db_index=True)),
                ("not_before", models.DateTimeField()),
                ("input_version", models.BigIntegerField(db_default=1)),
                ("evaluated_at", models.DateTimeField(null=True)),
                ("failures", models.IntegerField(db_default=0)),
                ("decision_key", models.TextField(null=True)),
                ("load_known", models.BooleanField(null=True)),
                ("stale_after_seconds", models.FloatField(db_default=0)),
                ("uses_rollups", models.BooleanField(db_default=False)),
                ("settings_key", models.CharField(max_length=64, null=True)),
                ("is_split_capped", models.BooleanField(db_default=False)),
                ("is_merge_capped", models.BooleanField(db_default=False)),
                ("auto_splits", models.BigIntegerField(db_default=0)),
                ("auto_merges", models.BigIntegerField(db_default=0)),
                ("auto_rebuckets", models.BigIntegerField(db_default=0)),
                ("splits_capped", models.BigIntegerField(db_default=0)),
                ("merges_capped", models.BigIntegerField(db_default=0)),
                ("flaps", models.BigIntegerField(db_default=0)),
                ("last_flap_at", models.DateTimeField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(
                        condition=models.Q(("load_known", True)),
                        fields=["stale_after_seconds"],
                        name="evaluation_load_known",
                    ),
                    models.Index(
                        condition=models.Q(("load_known", False)),
                        fields=["stale_after_seconds"],
                        name="evaluation_load_unknown",
                    ),
                    models.Index(fields=["settings_key"], name="evaluation_by_settings"),
                ]
            },
        ),
        migrations.CreateModel(
            name="LoadRollup",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("minute", models.DateTimeField()),
                ("mean", ArrayField(base_field=models.FloatField(), size=None)),
                ("peak", ArrayField(base_field=models.FloatField(), size=None)),
                ("span_minutes", models.SmallIntegerField(db_default=1)),
                ("observed_ms", models.IntegerField(db_default=60000)),
                ("topic", models.ForeignKey(db_index=False, on_delete=models.CASCADE, to="scalable.topic")),
                ("bytes_rate_in", models.FloatField(db_default=0.0)),
                ("msg_rate_out", models.FloatField(db_default=0.0)),
                ("bytes_rate_out", models.FloatField(db_default=0.0)),
            ],
            options={
                "indexes": [models.Index(fields=["span_minutes", "minute"], name="load_rollup_by_age")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("topic", "span_minutes", "minute", "segment_id"), name="load_rollup_unique"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("span_minutes__in", [1, 10, 60])), name="load_rollup_span"
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("observed_ms__gt", 0),
                            (
                                "observed_ms__lte",
                                django.db.models.expressions.CombinedExpression(
                                    models.F("span_minutes"), "*", models.Value(60000)
                                ),
                            ),
                        ),
                        name="load_rollup_observed",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="TopicStats",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="stats",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("due_at_ms", models.BigIntegerField()),
                ("active_at_ms", models.BigIntegerField()),
                ("measured_at_ms", models.BigIntegerField(null=True)),
                ("msg_rate_in", models.FloatField(db_default=0)),
                ("byte_rate_in", models.FloatField(db_default=0)),
                ("msg_rate_out", models.FloatField(db_default=0)),
                ("byte_rate_out", models.FloatField(db_default=0)),
                ("backlog", models.PositiveBigIntegerField(db_default=0)),
                ("storage_bytes", models.PositiveBigIntegerField(db_default=0)),
                ("active_segments", models.PositiveIntegerField(db_default=0)),
                ("lag_ms", models.PositiveBigIntegerField(db_default=0)),
            ],
        ),
        migrations.CreateModel(
            name="TopicDelta",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "topic_id",
                        "step_ms",
                        "start_ms",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("step_ms", models.IntegerField()),
                ("start_ms", models.BigIntegerField()),
                ("messages_in", models.PositiveBigIntegerField(db_default=0)),
                ("bytes_in", models.PositiveBigIntegerField(db_default=0)),
                ("messages_out", models.PositiveBigIntegerField(db_default=0)),
                ("bytes_out", models.PositiveBigIntegerField(db_default=0)),
                ("backlog", models.BigIntegerField(db_default=0)),
                ("storage_bytes", models.BigIntegerField(db_default=0)),
                ("active_segments", models.IntegerField(db_default=0)),
                ("topic", models.ForeignKey(db_index=False, on_delete=models.CASCADE, to="scalable.topic")),
            ],
            options={"indexes": [models.Index(fields=["step_ms", "start_ms"], name="topic_delta_by_age")]},
        ),
        migrations.CreateModel(
            name="ReplicationLink",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("paused", models.BooleanField(default=False)),
                ("backlog_quota_bytes", models.PositiveBigIntegerField()),
                ("owner", models.TextField(blank=True, default="")),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("state", models.CharField(default="waiting", max_length=16)),
                ("reason", models.TextField(blank=True, default="")),
                ("msg_rate", models.FloatField(default=0)),
                ("byte_rate", models.FloatField(default=0)),
                ("replicated_messages", models.PositiveBigIntegerField(default=0)),
                ("backlog_messages", models.PositiveBigIntegerField(default=0)),
                ("backlog_bytes", models.PositiveBigIntegerField(default=0)),
                ("lag_seconds", models.FloatField(default=0)),
                ("measured_at", models.DateTimeField(null=True)),
                (
                    "peer",
                    models.ForeignKey(on_delete=models.PROTECT, related_name="links", to="scalable.peer"),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="replication_links", to="scalable.topic"
                    ),
                ),
                ("confirmed", models.JSONField(null=True)),
                ("rejected", models.JSONField(default=list)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "peer"), name="replication_link_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["waiting", "replicating", "unreachable", "stopped"])
                        ),
                        name="replication_link_state",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="ReplicationRule",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("paused", models.BooleanField(default=False)),
                ("backlog_quota_bytes", models.PositiveBigIntegerField()),
                (
                    "namespace",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="replication_rules", to="scalable.namespace"
                    ),
                ),
                (
                    "peer",
                    models.ForeignKey(on_delete=models.PROTECT, related_name="rules", to="scalable.peer"),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        null=True,
                        on_delete=models.CASCADE,
                        related_name="replication_rules",
                        to="scalable.topic",
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("namespace", "topic", "peer"),
                        name="replication_rule_unique",
                        nulls_distinct=False,
                    )
                ]
            },
        ),
        migrations.CreateModel(
            name="ReplicationSource",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("lineage_id", models.CharField(max_length=32)),
                ("version", models.CharField(max_length=32)),
                ("state", models.JSONField(null=True)),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="replication_sources", to="scalable.topic"
                    ),
                ),
                ("role", models.CharField(default="", max_length=255)),
                ("installation_ids", models.JSONField(default=list)),
                ("origin_starts", models.JSONField(default=dict)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "lineage_id"), name="replication_source_unique")
                ]
            },
        ),
        migrations.CreateModel(
            name="AttachedTopic",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=models.PROTECT,
                        primary_key=True,
                        related_name="attachment",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("remote_name", models.TextField()),
                ("epoch_offset", models.PositiveSmallIntegerField()),
                ("mode", models.CharField(max_length=7, null=True)),
                ("override_saved", models.BooleanField(default=False)),
                ("saved_override", models.JSONField(null=True)),
                ("autoscaler_off", models.BooleanField(default=False)),
                ("observation", models.JSONField(default=dict)),
                ("polled_at", models.DateTimeField(null=True)),
                ("error", models.TextField(null=True)),
                (
                    "cluster",
                    models.ForeignKey(
                        on_delete=models.PROTECT, related_name="topics", to="scalable.attachedcluster"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("mode__in", ("observe", "advise", "manage"))),
                        name="attached_topic_mode",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("override_saved", True),
                            models.Q(("autoscaler_off", False), ("saved_override__isnull", True)),
                            _connector="OR",
                        ),
                        name="attached_topic_override_saved",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="TopicSchema",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("version", models.PositiveIntegerField()),
                ("type", models.PositiveSmallIntegerField()),
                ("data", models.BinaryField()),
                ("properties", models.JSONField()),
                ("digest", models.BinaryField()),
                ("size_bytes", models.PositiveIntegerField()),
                ("created_at", models.DateTimeField(db_default=django.db.models.functions.datetime.Now())),
                (
                    "topic",
                    models.ForeignKey(
                        db_index=False, on_delete=models.CASCADE, related_name="schemas", to="scalable.topic"
                    ),
                ),
                ("deleted_at", models.DateTimeField(null=True)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "version"), name="schema_version_unique"),
                    models.UniqueConstraint(
                        condition=models.Q(("deleted_at", None)),
                        fields=("topic", "digest"),
                        name="schema_digest_unique",
                    ),
                ]
            },
        ),
        migrations.CreateModel(
            name="ProducerLease",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="producer_leases", to="scalable.topic"
                    ),
                ),
                ("hash_start", models.IntegerField()),
                ("hash_end", models.IntegerField()),
                ("segment_id", models.BigIntegerField(null=True)),
                ("role", models.TextField()),
                ("name", models.TextField()),
                ("application", models.TextField()),
                ("epoch", models.BigIntegerField(null=True)),
                ("expires_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="TopicReport",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "report",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="topics", to="scalable.dailyreport"
                    ),
                ),
                (
                    "topic",
                    models.ForeignKey(
                        db_constraint=False,
                        on_delete=models.CASCADE,
                        related_name="reports",
                        to="scalable.topic",
                    ),
                ),
                ("messages", models.FloatField()),
                ("peak_load", models.FloatField()),
                ("overloaded_minutes", models.FloatField()),
                ("segment_hours", models.FloatField()),
                ("needed_hours", models.FloatField()),
                ("saved_hours", models.FloatField()),
                ("content", models.TextField()),
            ],
        ),
        migrations.CreateModel(
            name="MigrationPage",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("partition", models.IntegerField()),
                ("ledger_id", models.BigIntegerField()),
                ("first_entry_id", models.BigIntegerField()),
                ("first_offset", models.BigIntegerField()),
                ("message_counts", ArrayField(base_field=models.IntegerField(), size=None)),
                (
                    "migration",
                    models.ForeignKey(db_index=False, on_delete=models.CASCADE, to="scalable.topicmigration"),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("migration", "partition", "ledger_id", "first_entry_id"),
                        name="migration_page_unique",
                    )
                ]
            },
        ),
        migrations.CreateModel(
            name="OperationClaim",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                (
                    "operation",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="claims", to="scalable.operation"
                    ),
                ),
                ("topic", models.ForeignKey(on_delete=models.CASCADE, to="scalable.topic")),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("topic", "segment_id"), name="operation_claim_unique")
                ]
            },
        ),
        migrations.CreateModel(
            name="Decision",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField()),
                ("action", models.CharField(max_length=8, null=True)),
                ("rule", models.CharField(max_length=64)),
                ("segment_ids", ArrayField(base_field=models.BigIntegerField(), default=list, size=None)),
                ("explanation", models.JSONField()),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="decisions", to="scalable.topic"
                    ),
                ),
                (
                    "operation",
                    models.ForeignKey(null=True, on_delete=models.SET_NULL, to="scalable.operation"),
                ),
            ],
            options={
                "indexes": [
                    models.Index(fields=["topic", "-at"], name="decision_by_topic"),
                    models.Index(fields=["-at"], name="decision_by_time"),
                ]
            },
        ),
        migrations.CreateModel(
            name="ConsumerRegistration",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("created_at", models.DateTimeField()),
                (
                    "subscription",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="consumers", to="scalable.subscription"
                    ),
                ),
                ("session_id", models.CharField(db_default="", default="", max_length=255)),
                ("is_sole", models.BooleanField(db_default=False, default=False)),
                ("is_disconnected", models.BooleanField(db_default=False)),
                ("reset_at", models.DateTimeField(null=True)),
                ("epoch", models.BigIntegerField(db_default=0)),
                ("request_id", models.BigIntegerField(db_default=0)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("subscription", "name"), name="consumer_unique")
                ]
            },
        ),
        migrations.CreateModel(
            name="Assignment",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "segment_id",
                        "hash_start",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="assignments", to="scalable.subscription"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("hash_start", models.IntegerField(default=0)),
                ("owner", models.CharField(max_length=255, null=True)),
                ("next_owner", models.CharField(max_length=255, null=True)),
                ("generation", models.BigIntegerField(default=0)),
                ("drained", models.BooleanField(default=False)),
                ("position", models.BigIntegerField(null=True)),
                ("delivered_generation", models.BigIntegerField(db_default=-1)),
                ("is_transactional", models.BooleanField(db_default=False)),
                ("hash_end", models.IntegerField(db_default=65535)),
                (
                    "skipped",
                    ArrayField(
                        base_field=ArrayField(base_field=models.BigIntegerField(), size=2),
                        blank=True,
                        db_default=[],
                        size=None,
                    ),
                ),
                ("delivered_to", models.TextField(blank=True, db_default="")),
            ],
        ),
        migrations.CreateModel(
            name="SubscriptionStats",
            fields=[
                (
                    "subscription",
                    models.OneToOneField(
                        on_delete=models.CASCADE,
                        primary_key=True,
                        related_name="stats",
                        serialize=False,
                        to="scalable.subscription",
                    ),
                ),
                ("backlog", models.PositiveBigIntegerField(default=0)),
                ("lag_ms", models.PositiveBigIntegerField(default=0)),
                ("ack_rate", models.FloatField(default=0)),
                ("acknowledged", models.JSONField(default=dict)),
                ("consumer_capacity", models.FloatField(db_default=0, default=0)),
                ("backlog_exact", models.BooleanField(db_default=True, default=True)),
                ("suggested_consumers", models.PositiveIntegerField(db_default=1, default=1)),
                ("consumers", models.PositiveIntegerField(db_default=0, default=0)),
                ("steady_ms", models.PositiveIntegerField(db_default=0, default=0)),
                ("stalled_since_ms", models.BigIntegerField(db_default=0, default=0)),
                ("pending_messages", models.PositiveIntegerField(db_default=0, default=0)),
                ("blocked_keys", models.PositiveIntegerField(db_default=0, default=0)),
                ("failing_keys", models.PositiveIntegerField(db_default=0, default=0)),
            ],
        ),
        migrations.CreateModel(
            name="SubscriptionDelta",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "step_ms",
                        "start_ms",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("step_ms", models.IntegerField()),
                ("start_ms", models.BigIntegerField()),
                ("backlog", models.BigIntegerField()),
                ("lag_ms", models.BigIntegerField()),
                (
                    "subscription",
                    models.ForeignKey(db_index=False, on_delete=models.CASCADE, to="scalable.subscription"),
                ),
                ("stalled_since_ms", models.BigIntegerField(db_default=0)),
            ],
            options={
                "indexes": [models.Index(fields=["step_ms", "start_ms"], name="subscription_delta_by_age")]
            },
        ),
        migrations.CreateModel(
            name="SubscriptionReplication",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                (
                    "subscription",
                    models.OneToOneField(
                        on_delete=models.CASCADE, related_name="+", to="scalable.subscription"
                    ),
                ),
                ("created_by_peer", models.BooleanField(default=False)),
                ("revision", models.BigIntegerField(default=0)),
                ("scans", models.JSONField(default=dict)),
                ("peer_timelines", models.JSONField(default=list)),
                ("conflict", models.TextField(default="")),
                ("conflict_installation_id", models.TextField(default="")),
                ("exchanged_at", models.DateTimeField(null=True)),
                ("swept_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="OriginProgress",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "stream",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        db_index=False, on_delete=models.CASCADE, related_name="+", to="scalable.subscription"
                    ),
                ),
                ("stream", models.TextField()),
                ("steps", models.JSONField()),
                ("version", models.BigIntegerField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(
                        fields=("subscription", "version"), name="origin_progress_version"
                    )
                ]
            },
        ),
        migrations.CreateModel(
            name="SegmentSuspects",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "segment_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="suspects", to="scalable.subscription"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("end_offset", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="PendingKey",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "key_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=models.CASCADE,
                        related_name="pending_keys",
                        to="scalable.subscription",
                    ),
                ),
                ("key_id", models.BigIntegerField()),
                ("key_hash", models.BigIntegerField()),
                ("due_at_ms", models.BigIntegerField()),
                ("holder", models.CharField(max_length=255, null=True)),
                ("held_until", ArrayField(base_field=models.BigIntegerField(), null=True, size=2)),
                ("has_waiting", models.BooleanField()),
                ("is_paused", models.BooleanField()),
                ("is_suspect", models.BooleanField()),
                ("attempt", models.JSONField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(
                        condition=models.Q(("attempt__isnull", True), ("has_waiting", True)),
                        fields=["subscription", "due_at_ms"],
                        name="pending_key_due",
                    ),
                    models.Index(
                        condition=models.Q(("attempt__isnull", False), ("has_waiting", True)),
                        fields=["subscription", "due_at_ms"],
                        name="pending_key_retry",
                    ),
                    models.Index(
                        condition=models.Q(("holder__isnull", False)),
                        fields=["subscription", "key_hash"],
                        name="pending_key_held",
                    ),
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            ("holder__isnull", False),
                            models.Q(
                                ("has_waiting", True), ("held_until__isnull", True), ("is_paused", False)
                            ),
                            _connector="OR",
                        ),
                        name="pending_key_holder",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="ReplicationGap",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("cause", models.CharField(max_length=32)),
                ("messages", models.PositiveBigIntegerField()),
                ("detail", models.TextField()),
                ("first_at", models.DateTimeField()),
                ("last_at", models.DateTimeField()),
                (
                    "link",
                    models.ForeignKey(
                        on_delete=models.CASCADE, related_name="gaps", to="scalable.replicationlink"
                    ),
                ),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("link", "cause"), name="replication_gap_unique")
                ]
            },
        ),
        migrations.RunPython(finish_tables, migrations.RunPython.noop),
        migrations.RunSQL([CREATE], [DROP]),
        migrations.RunPython(create_initial_data, migrations.RunPython.noop),
    ]
