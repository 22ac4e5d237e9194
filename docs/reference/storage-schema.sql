-- The current definition of every table that has no Django model. docs/reference/storage-schema.md introduces them.
--
-- Nothing installs this file: the migrations create the tables. After you write a migration, make the same change here.
-- tests/integration/storage/test_schema_reference.py compares this file with a migrated database.
--
-- A range of offsets includes first_offset and excludes end_offset. A range of hashes includes both ends.


-- Messages. See docs/design/storage.md.

-- One row per segment. An append locks this row, so that offsets follow commit order.
CREATE TABLE segment_log (
    log_id        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation   bigint NOT NULL,  -- The topic's id.
    segment_id    bigint NOT NULL,  -- The segment's number within the topic.
    -- The segment's hash range. An append refuses a batch with a key outside this range.
    hash_start    integer NOT NULL,
    hash_end      integer NOT NULL,
    -- A trim has passed all earlier offsets. Any batches that remain below this offset are "kept batches".
    start_offset  bigint NOT NULL DEFAULT 0,
    -- NULL until the log is terminated, which seals it. For an open log, segment_end_offset reads the last batch.
    end_offset    bigint,
    created_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    terminated_at timestamptz,
    -- No open transaction has written below this offset, so searches in transaction_participant start here.
    pin_floor     bigint NOT NULL DEFAULT 0,
    kept_bytes    bigint NOT NULL DEFAULT 0,       -- The size of the kept batches.
    stamped       boolean NOT NULL DEFAULT false,  -- Whether the topic has commit timestamps. See segment_stamp.
    checks_leases boolean NOT NULL DEFAULT false,  -- Whether an append must look for an exclusive producer's lease.
    CONSTRAINT segment_log_key UNIQUE (incarnation, segment_id),
    CONSTRAINT segment_log_kept CHECK (kept_bytes >= 0),
    CONSTRAINT segment_log_range CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535),
    CONSTRAINT segment_log_terminated CHECK ((end_offset IS NULL) = (terminated_at IS NULL)),
    CONSTRAINT segment_log_offsets CHECK (0 <= start_offset AND start_offset <= coalesce(end_offset, start_offset))
);
-- Readers in commit order find a topic's recently created and recently sealed logs.
-- The indexes are partial, so that the planner cannot choose them for a lookup by segment id.
CREATE INDEX segment_log_created ON segment_log (incarnation, log_id) WHERE stamped;
CREATE INDEX segment_log_sealed ON segment_log (incarnation, terminated_at) WHERE stamped;

-- One row per batch of messages. A single message has no row of its own.
CREATE TABLE segment_batch (
    log_id          bigint NOT NULL,
    base_offset     bigint NOT NULL,   -- The offset of the first message.
    count           integer NOT NULL,  -- The number of messages.
    -- The lowest and highest routing hash of the messages, or the log's range if the batch states none.
    hash_min        integer NOT NULL,
    hash_max        integer NOT NULL,
    producer_id     bigint,  -- NULL if the batch is not deduplicated.
    -- The sequence ids of the first and last message. A replicated batch has their offsets at the origin instead.
    first_sequence  bigint NOT NULL,
    last_sequence   bigint NOT NULL,
    -- The running total of the log's payload sizes, including this batch. Two rows thus give the size of any range.
    end_bytes       bigint NOT NULL,
    payload         bytea,                 -- The encoded batch, unless it is in a payload table or in Pulsar.
    appended_at     timestamptz NOT NULL,  -- Never decreases within a log, which allows a binary search by time.
    deliver_at_ms   bigint,                -- The Unix time of a delayed delivery, or NULL.
    -- The transaction that wrote the batch, or NULL. An id of all zeros marks a batch that an operator has skipped.
    transaction_id  uuid,
    origin          text,     -- For a replicated batch, the stream in which the messages originated.
    ledger_id       bigint,   -- For a payload in Pulsar, the ledger
    entry_id        bigint,   -- and the entry that hold the payload,
    checksum        bigint,   -- and the payload's CRC-32C.
    end_entry_bytes bigint,   -- Like end_bytes, but counts only the payloads in Pulsar. NULL means 0.
    entry_bytes     integer,  -- The size of a payload in Pulsar.
    -- From this offset to last_sequence, the origin stream has no other message in the log's hash range.
    origin_start    bigint,
    payload_id      bigint,    -- For a payload in a payload table, the key of its row,
    payload_bytes   integer,   -- its size,
    payload_table   smallint,  -- and the number of the table.
    CONSTRAINT segment_batch_pkey PRIMARY KEY (log_id, base_offset)
);
-- PostgreSQL must not compress payloads. That is left to the producers.
ALTER TABLE segment_batch ALTER payload SET STORAGE EXTERNAL;
-- The payload is in exactly one place: this row, a payload table or Pulsar. NOT VALID still checks every new row.
ALTER TABLE segment_batch ADD CONSTRAINT segment_batch_one_payload CHECK (
    (num_nonnulls(payload), num_nonnulls(payload_table, payload_id, payload_bytes),
     num_nonnulls(ledger_id, entry_id, checksum, entry_bytes)) IN ((1, 0, 0), (0, 3, 0), (0, 0, 4))) NOT VALID;
-- An append finds the producer's last sequence id, and the original of a duplicate.
CREATE INDEX segment_batch_producer ON segment_batch (log_id, producer_id, last_sequence) WHERE producer_id IS NOT NULL;
-- The sweep of Pulsar's topics finds the entries that batches still refer to.
CREATE INDEX segment_batch_entry ON segment_batch (log_id, ledger_id, entry_id) WHERE ledger_id IS NOT NULL;
-- Retention and the TTL find the delayed batches by their delivery time.
CREATE INDEX segment_batch_delayed ON segment_batch (log_id, deliver_at_ms) WHERE deliver_at_ms IS NOT NULL;
-- The sweep of the payload tables finds and measures the payloads that batches still refer to.
CREATE INDEX segment_batch_payload ON segment_batch (payload_table, payload_id) INCLUDE (payload_bytes)
    WHERE payload_table IS NOT NULL;

-- The offsets that all readers skip: the batches of aborted transactions, and batches that an operator has skipped.
-- The ranges consist of whole batches and do not overlap.
CREATE TABLE segment_aborted (
    log_id       bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL CHECK (first_offset < end_offset),
    -- The key has the end, so that one lookup finds the range that contains or follows an offset.
    CONSTRAINT segment_aborted_pkey PRIMARY KEY (log_id, end_offset)
);

-- One row per batch that a redrive has stored for a single subscription. See docs/design/queues.md#redrives.
CREATE TABLE segment_target (
    log_id       bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL CHECK (first_offset < end_offset),
    subscription text NOT NULL,  -- The name of the subscription that receives the batch.
    CONSTRAINT segment_target_pkey PRIMARY KEY (log_id, end_offset)
);

-- The newest commit timestamp of each topic that has commit timestamps. The next batch in any of the topic's logs
-- gets a later appended_at. See docs/design/storage.md#commit-timestamps.
CREATE TABLE segment_stamp (
    incarnation bigint NOT NULL,  -- The topic's id.
    stamp       timestamptz NOT NULL,
    CONSTRAINT segment_stamp_pkey PRIMARY KEY (incarnation, stamp)
);

-- Where a topic's search for deletable batches continues. Without a row, the search starts from the beginning.
CREATE TABLE segment_trim_search (
    incarnation bigint NOT NULL,  -- The topic's id.
    purpose     text NOT NULL,    -- Who searches, such as 'retention' or 'ttl'.
    progress    jsonb NOT NULL,   -- scalable/storage/postgres/trim_search.py defines the content.
    CONSTRAINT segment_trim_search_pkey PRIMARY KEY (incarnation, purpose)
);


-- Deduplication. See docs/design/storage.md#producers.

-- One row per topic, producer name and role. Deleting the row forgets the producer's sequence ids:
-- the name then gets a new producer_id, which no earlier batch has.
CREATE TABLE segment_producer (
    producer_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    incarnation bigint NOT NULL,  -- The topic's id.
    name        text NOT NULL,
    -- When the row is deleted. See DeduplicationExpiry in scalable/domain/producers.py.
    expiry      text NOT NULL CHECK (expiry IN ('close', 'idle', 'never')),
    -- The time of the last append. It can lag behind by segment_used_at_lag().
    used_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    role        text NOT NULL DEFAULT '',      -- The role of the producer's token. Empty in a row that predates roles.
    heirs       text[] NOT NULL DEFAULT '{}',  -- In a row without a role, the roles that have made their own copy.
    CONSTRAINT segment_producer_key UNIQUE (incarnation, name, role),
    CONSTRAINT segment_producer_heirs CHECK (role = '' OR heirs = '{}')
);
-- The expiry sweep finds idle producers.
CREATE INDEX segment_producer_used ON segment_producer (expiry, used_at);

-- One row per producer and log that the producer has written to. The producer's last sequence id is normally in its
-- last batch, so this row has only what the log's batches cannot tell. In the last three columns, -1 means none.
CREATE TABLE segment_sequence (
    producer_id       bigint NOT NULL REFERENCES segment_producer ON DELETE CASCADE,
    log_id            bigint NOT NULL,
    -- A copy of the log's hash range, because this row outlives a pruned log.
    hash_start        integer NOT NULL,
    hash_end          integer NOT NULL,
    deleted_sequence  bigint NOT NULL,  -- The highest sequence id in the log's deleted batches.
    ancestor_sequence bigint NOT NULL,  -- No ancestor of the log has stored a higher sequence id in this hash range.
    -- The highest sequence id in the deleted batches that were aborted, in this log or its ancestors.
    aborted_sequence  bigint NOT NULL DEFAULT -1,
    CONSTRAINT segment_sequence_pkey PRIMARY KEY (producer_id, log_id)
);
-- The deletion of a log finds the log's producers.
CREATE INDEX segment_sequence_log ON segment_sequence (log_id, producer_id);


-- Cursors. See docs/design/queues.md and docs/design/ordered-delivery.md.

-- Each cursor gets its own block of incarnations. A cursor therefore rejects an acknowledgement that was meant for
-- another cursor, including a deleted cursor of a subscription with the same name.
CREATE SEQUENCE segment_incarnation INCREMENT BY 1048576 START WITH 1048576;

-- One row per subscription, log and key range, with the cursor's fencing tokens.
-- A writer locks this row before it changes the cursor's rows in segment_position or segment_pending.
CREATE TABLE segment_cursor (
    cursor_id    bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    log_id       bigint NOT NULL,
    subscription text NOT NULL,  -- The subscription's name.
    -- The cursor's own incarnation, not the topic's id. A seek or a skip increments it.
    incarnation  bigint NOT NULL DEFAULT nextval('segment_incarnation'),
    generation   bigint NOT NULL DEFAULT 0,  -- Rises when the key range gets a new owner, or its delivery restarts.
    -- The key range. These are bucket hashes, the low 16 bits of a key's hash, and so are unrelated to the log's
    -- hash range. A subscription's cursors in one log cover each bucket hash exactly once.
    hash_start   integer NOT NULL DEFAULT 0,
    hash_end     integer NOT NULL DEFAULT 65535,
    CONSTRAINT segment_cursor_key UNIQUE (log_id, subscription, hash_start),
    CONSTRAINT segment_cursor_hashes CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535)
);
ALTER SEQUENCE segment_incarnation OWNED BY segment_cursor.incarnation;

-- A cursor's progress. Each cursor has one live row, which is the cursor's last entry in the primary key.
-- Between `position` and `frontier`, a message is unacknowledged if segment_pending has it.
CREATE TABLE segment_position (
    cursor_id   bigint NOT NULL,
    incarnation bigint NOT NULL,  -- The cursor's incarnation. It raises the key when a seek lowers the position.
    position    bigint NOT NULL,  -- Every earlier message is acknowledged.
    revision    bigint NOT NULL DEFAULT 0,   -- Raises the key when a change leaves the position as it is.
    frontier    bigint NOT NULL,             -- No message from this offset on is claimed or acknowledged.
    pending     bigint NOT NULL DEFAULT 0,   -- The number of messages in the cursor's pending ranges.
    ranges      integer NOT NULL DEFAULT 0,  -- The number of pending ranges, that is, of rows in segment_pending.
    -- No pending range is due earlier, so searches by due time start here.
    due_floor   timestamptz NOT NULL DEFAULT '-infinity',
    -- An estimate of the pending ranges without a claim. These do not count towards a queue's limit on claims.
    undelivered integer NOT NULL DEFAULT 0,
    -- The position at which a trim first deleted unacknowledged messages since the last seek or checkpoint, or NULL.
    missed_from bigint,
    set_aside   integer NOT NULL DEFAULT 0,  -- The number of pending ranges that have a key_id.
    -- Below this offset, every unacknowledged message is set aside. The owner of the key range reads on from
    -- greatest(position, passed), the "ordered position".
    passed      bigint NOT NULL DEFAULT 0,
    CONSTRAINT segment_position_pkey PRIMARY KEY (cursor_id, incarnation, position, revision),
    CONSTRAINT segment_position_set_aside CHECK (set_aside BETWEEN 0 AND ranges AND passed <= frontier),
    CONSTRAINT segment_position_frontier CHECK (position <= frontier AND pending <= frontier - position),
    CONSTRAINT segment_position_pending CHECK (
        pending >= ranges AND (pending = 0) = (ranges = 0) AND (pending = 0) = (position = frontier))
);

-- The pending ranges: all unacknowledged offsets below a cursor's frontier, for every type of subscription.
-- A cursor's ranges do not overlap, and each range lies within one batch.
CREATE TABLE segment_pending (
    cursor_id    bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL,
    batch_offset bigint NOT NULL,       -- The base_offset of the batch.
    due_at       timestamptz NOT NULL,  -- When a queue may deliver the range, because its claim or its delay ends.
    deliveries   integer NOT NULL,      -- How often a queue has delivered the range.
    -- The session and the name of the consumer that has claimed the range, or NULL. A claim has expired once due_at
    -- has passed. While a transaction has reserved the range, `session` is the transaction's id.
    -- Otherwise it ends with the time of the claim. See segment_stamp_session.
    session      text,
    consumer     text,
    reported     boolean NOT NULL DEFAULT true,  -- Whether the consumer has reported the outcome of the latest claim.
    -- How many deliveries ended without a report, as in a crash. These do not count towards max_deliveries.
    unreported   integer NOT NULL DEFAULT 0,
    -- NULL unless the row is a single message that a stream subscription has set aside.
    -- See identify_key in scalable/domain/subscriptions/pending.py. The low 16 bits are the message's bucket hash.
    key_id       bigint,
    CONSTRAINT segment_pending_pkey PRIMARY KEY (cursor_id, first_offset),
    CONSTRAINT segment_pending_unreported CHECK (unreported BETWEEN 0 AND deliveries),
    CONSTRAINT segment_pending_set_aside CHECK (key_id IS NULL OR end_offset = first_offset + 1),
    CONSTRAINT segment_pending_range CHECK (batch_offset <= first_offset AND first_offset < end_offset),
    CONSTRAINT segment_pending_held CHECK (deliveries >= 0 AND (session IS NULL) = (consumer IS NULL))
);
-- Each index has a condition or a `+ 0` that only its own queries match. See "Write a query" in .github/CONTRIBUTING.md.
-- A queue finds the ranges that are due. Every row meets the condition, but only a query on due_at implies it.
CREATE INDEX segment_pending_due_at ON segment_pending (cursor_id, due_at, first_offset) WHERE due_at IS NOT NULL;
-- A queue finds its claims, without visiting the jobs that wait.
CREATE INDEX segment_pending_claimed ON segment_pending ((cursor_id + 0), (first_offset + 0)) WHERE session IS NOT NULL;
-- An operator finds the retries among the scheduled jobs, and the other way round.
CREATE INDEX segment_pending_waiting ON segment_pending ((cursor_id + 0), least(deliveries, 1), due_at, first_offset)
    WHERE session IS NULL AND key_id IS NULL;
-- A stream subscription finds the set-aside messages of one key, in all segments.
CREATE INDEX segment_pending_key ON segment_pending (key_id, (cursor_id + 0), first_offset) WHERE key_id IS NOT NULL;

-- The cursors that have set-aside messages. A subscription counts those messages without visiting its other cursors.
CREATE TABLE segment_set_aside_cursor (
    cursor_id    bigint PRIMARY KEY REFERENCES segment_cursor ON DELETE CASCADE,
    incarnation  bigint NOT NULL,  -- The topic's id.
    subscription text NOT NULL     -- The subscription's name.
);
CREATE INDEX segment_set_aside_subscription ON segment_set_aside_cursor (incarnation, subscription);

-- The claims that a queue's consumer had when an operator disconnected it. See segment_revoked_offsets.
CREATE TABLE segment_revoked_claim (
    cursor_id          bigint NOT NULL REFERENCES segment_cursor ON DELETE CASCADE,
    session            text NOT NULL,
    cursor_incarnation bigint NOT NULL,  -- The row is void once the cursor has another incarnation.
    consumer           text NOT NULL,
    offsets            int8multirange NOT NULL,
    CONSTRAINT segment_revoked_claim_pkey PRIMARY KEY (cursor_id, session)
);

-- What consumers have reported when they released a queue's job. See segment_record_failures.
CREATE TABLE segment_failure (
    cursor_id          bigint NOT NULL REFERENCES segment_cursor ON DELETE CASCADE,
    cursor_incarnation bigint NOT NULL,  -- The row is void once the cursor has another incarnation.
    job_offset         bigint NOT NULL,
    error              text,
    busy_until         timestamptz NOT NULL,  -- Until then, a handler may still have the job.
    check_at           timestamptz NOT NULL,  -- When a sweep deletes the row, if the job has finished.
    CONSTRAINT segment_failure_pkey PRIMARY KEY (cursor_id, cursor_incarnation, job_offset)
);
CREATE INDEX segment_failure_check_at ON segment_failure (check_at);

-- No PendingKey of the subscription is due before due_at_ms, so searches by due time start there.
-- A subscription has at most one live row. Without a row, its floor is 0.
CREATE TABLE scalable_pendingfloor (
    subscription_id bigint NOT NULL REFERENCES scalable_subscription ON DELETE CASCADE,
    due_at_ms       bigint NOT NULL,
    CONSTRAINT scalable_pendingfloor_pkey PRIMARY KEY (subscription_id, due_at_ms)
);


-- Transactions. See docs/design/queues.md#transactions.

-- One row per transaction. A single update of `state` decides the outcome, and a trigger refuses any later update.
CREATE TABLE transaction_header (
    transaction_id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    owner          text NOT NULL,  -- The role that began the transaction.
    state          text NOT NULL DEFAULT 'OPEN' CHECK (state IN ('OPEN', 'COMMITTED', 'ABORTED')),
    abort_reason   text CHECK (abort_reason IN ('client', 'admin', 'timeout', 'fenced', 'conflict', 'revoked')),
    label          text,    -- The application's name for a series of transactions, such as those of a Spark query.
    epoch          bigint,  -- The transaction's number in that series. A label commits each epoch at most once.
    attempt        bigint,  -- With an epoch, a number that is higher than that of every earlier attempt.
    started_at     timestamptz NOT NULL,
    expires_at     timestamptz NOT NULL,  -- The deadline for the commit.
    ended_at       timestamptz,
    incarnations   bigint[],  -- The ids of the topics that the transaction used. NULL until the transaction ends.
    attempt_key    text,      -- A begin with the same label, epoch and key joins this transaction instead of aborting it.
    subject        jsonb,     -- The caller who began the transaction. If the caller loses access, the transaction aborts.
    CONSTRAINT transaction_header_end CHECK ((state = 'OPEN') = (ended_at IS NULL)),
    CONSTRAINT transaction_header_reason CHECK ((state = 'ABORTED') = (abort_reason IS NOT NULL)),
    CONSTRAINT transaction_header_in_time CHECK (state <> 'COMMITTED' OR ended_at < expires_at),
    CONSTRAINT transaction_header_epoch CHECK (
        (epoch IS NULL) = (attempt IS NULL) AND (epoch IS NULL OR label IS NOT NULL))
);
CREATE SEQUENCE transaction_attempt OWNED BY transaction_header.attempt;
-- A begin counts the role's open transactions, and the timeout task finds the expired transactions.
CREATE INDEX transaction_header_open ON transaction_header (owner, expires_at) WHERE ended_at IS NULL;
-- The clean-up task and the REST API find the ended transactions.
CREATE INDEX transaction_header_ended ON transaction_header (state, ended_at) WHERE ended_at IS NOT NULL;
-- A label has at most one open attempt.
CREATE UNIQUE INDEX transaction_header_attempt ON transaction_header (owner, label)
    WHERE ended_at IS NULL AND epoch IS NOT NULL;

-- One row per open transaction and log that the transaction has written to.
CREATE TABLE transaction_participant (
    transaction_id uuid NOT NULL,
    log_id         bigint NOT NULL,
    first_offset   bigint NOT NULL,  -- The offset of the transaction's first message in the log.
    CONSTRAINT transaction_participant_pkey PRIMARY KEY (transaction_id, log_id)
);
-- Readers find the log's lowest first_offset, and stop there.
CREATE INDEX transaction_participant_log ON transaction_participant (log_id, first_offset);

-- The reservations: the offsets that an open transaction will acknowledge on a cursor when it commits.
CREATE TABLE transaction_hold (
    transaction_id     uuid NOT NULL,
    cursor_id          bigint NOT NULL,
    cursor_incarnation bigint NOT NULL,  -- The reservation is void once the cursor has another incarnation, or is gone.
    subscription_id    bigint NOT NULL,
    offsets            int8multirange NOT NULL CHECK (NOT isempty(offsets)),
    -- For a cumulative acknowledgement, the commit also acknowledges the messages below this offset. Otherwise 0.
    position           bigint NOT NULL DEFAULT 0,
    -- The cursor's generation at the first reservation. The owner of a later generation waits for the outcome.
    generation         bigint NOT NULL DEFAULT 0,
    -- Whether an abort restarts a stream's delivery at the cursor, even if the key range has kept its owner.
    restarts           boolean NOT NULL DEFAULT true,
    CONSTRAINT transaction_hold_pkey PRIMARY KEY (transaction_id, cursor_id)
);
-- A new reservation finds those that it can conflict with. The end offset lets the scan skip older, dead rows.
CREATE INDEX transaction_hold_cursor ON transaction_hold (cursor_id, upper(offsets));

-- The last epoch that a role has committed under a label. The row outlives the headers.
CREATE TABLE transaction_label (
    owner        text NOT NULL,
    label        text NOT NULL,
    epoch        bigint NOT NULL,
    incarnations bigint[] NOT NULL,  -- The ids of the topics in the label's last commit that used any topic.
    committed_at timestamptz NOT NULL,
    CONSTRAINT transaction_label_pkey PRIMARY KEY (owner, label)
);

-- An upper bound of a role's open transactions. A begin counts them only if there is no row, or the bound is at the limit.
CREATE TABLE transaction_tally (
    owner          text NOT NULL,
    revision       bigint GENERATED ALWAYS AS IDENTITY,  -- Gives the role's newest row the highest key.
    transaction_id uuid NOT NULL,    -- The role's last begin. The clean-up task deletes this row after that header.
    at_most        bigint NOT NULL,  -- The last count, plus one for each begin since.
    CONSTRAINT transaction_tally_pkey PRIMARY KEY (owner, revision)
);


-- Payload tables. See docs/design/storage.md.

-- The 32 tables segment_payload_0 to segment_payload_31 hold the large payloads of all topics.
-- They are separate tables, not partitions. scalable/storage/postgres/sql/payloads.sql explains why.
DO $$
BEGIN
    FOR number IN 0 .. 31 LOOP
        EXECUTE format(
            'CREATE TABLE segment_payload_%1$s (payload_id bigint PRIMARY KEY, payload bytea NOT NULL)
                 WITH (autovacuum_enabled = false, toast.autovacuum_enabled = false);
             ALTER TABLE segment_payload_%1$s ALTER payload SET STORAGE EXTERNAL',
            number);
    END LOOP;
END
$$;

-- The payload ids of all these tables.
CREATE SEQUENCE segment_payload_id;

-- One row per payload table, with the table's state.
CREATE TABLE segment_payload_table (
    number       smallint PRIMARY KEY,
    state        text NOT NULL DEFAULT 'free',
    generation   smallint NOT NULL DEFAULT 0,  -- 0 if the table takes appended payloads, and 1 if it takes moved ones.
    max_bytes    bigint NOT NULL DEFAULT 0,    -- An open table of this size accepts no more payloads.
    opened_at    timestamptz,
    closed_at    timestamptz,
    measured_at  timestamptz,  -- When the sweep last measured how much of the closed table is in use.
    sparse_since timestamptz,  -- Since when at most half of the closed table has been in use, or NULL.
    -- Totals over all uses of the table, for the metrics.
    moved_bytes  bigint NOT NULL DEFAULT 0,
    truncations  bigint NOT NULL DEFAULT 0,
    CONSTRAINT segment_payload_table_state CHECK (state IN ('free', 'open', 'closed', 'retired')),
    CONSTRAINT segment_payload_table_generation CHECK (generation IN (0, 1))
);
-- Each generation has at most one open table.
CREATE UNIQUE INDEX segment_payload_table_open ON segment_payload_table (generation) WHERE state = 'open';


-- Payloads in Apache Pulsar. See docs/design/storage.md#payloads-in-pulsar.

-- The Pulsar topic that holds a log's payloads. The row is inserted before the Pulsar topic is created, and deleted
-- after the Pulsar topic, so a crash cannot leave an unknown topic behind.
CREATE TABLE segment_pulsar_topic (
    name            text PRIMARY KEY,
    log_id          bigint UNIQUE REFERENCES segment_log ON DELETE SET NULL,  -- NULL once the log is deleted.
    is_created      boolean NOT NULL DEFAULT false,  -- Whether the topic has been created in Pulsar.
    -- The floor: no batch refers to an earlier entry, and an append refuses a batch that would.
    floor_ledger_id bigint NOT NULL DEFAULT 0,
    floor_entry_id  bigint NOT NULL DEFAULT 0,
    -- The sweep computes the floor again when the log's start offset is above this offset.
    swept_offset    bigint NOT NULL DEFAULT 0,
    -- When the sweep found the log deleted. The sweep deletes the Pulsar topic one backup window later.
    unused_since    timestamptz,
    CONSTRAINT segment_pulsar_topic_unused CHECK (log_id IS NULL OR unused_since IS NULL)
);

-- The floors that a Pulsar topic has reached within the backup window. A restored backup could still refer to the
-- entries below such a floor, so Pulsar must keep them.
CREATE TABLE segment_pulsar_floor (
    name        text NOT NULL REFERENCES segment_pulsar_topic ON DELETE CASCADE,
    ledger_id   bigint NOT NULL,
    entry_id    bigint NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (name, ledger_id, entry_id)
);

-- What the sweep has released and found in a Pulsar topic.
CREATE TABLE segment_pulsar_check (
    name               text PRIMARY KEY REFERENCES segment_pulsar_topic ON DELETE CASCADE,
    -- The highest floor that is older than the backup window. Pulsar may delete the entries below this floor.
    released_ledger_id bigint NOT NULL DEFAULT 0,
    released_entry_id  bigint NOT NULL DEFAULT 0,
    is_urgent          boolean NOT NULL DEFAULT false,  -- Whether the sweep must visit the topic out of turn.
    visited_at         timestamptz,  -- The sweep visits the other topics in the order of this time.
    -- The number of messages whose payloads Pulsar no longer has.
    lost_messages      bigint NOT NULL DEFAULT 0 CHECK (lost_messages >= 0)
);
-- Finds the few topics that have lost messages.
CREATE INDEX segment_pulsar_check_lost ON segment_pulsar_check (name) WHERE lost_messages > 0;


-- Namespace watches. See docs/design/controller.md#notifications.

-- A trigger adds a row when a topic is created or deleted, or its properties change.
CREATE TABLE scalable_topicchange (
    id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    namespace_id   bigint NOT NULL,
    name           varchar(255) NOT NULL,  -- The topic's name within the namespace.
    -- The PostgreSQL transaction that made the change. A node reads the rows that its previous snapshot did not see,
    -- because `id` does not follow commit order.
    transaction_id xid8 NOT NULL DEFAULT pg_current_xact_id(),
    changed_at     timestamptz NOT NULL DEFAULT clock_timestamp()  -- Old rows are deleted by this time.
);
CREATE INDEX topicchange_by_transaction ON scalable_topicchange (namespace_id, transaction_id);


-- Timelines, which detect a rollback of the database. See docs/design/failures.md#timelines.

-- One row per uninterrupted run of the database.
CREATE TABLE scalable_timeline (
    -- The start of the run, as Unix time in microseconds. A sequence would repeat its values after a restore.
    id          bigint PRIMARY KEY,
    fingerprint text NOT NULL,  -- The server's start time and two object ids. A restart or a restore changes them.
    has_ends    boolean NOT NULL DEFAULT false  -- Whether scalable_timelineend has the rows of this timeline.
);

-- The counters that a topic had when the next timeline started.
CREATE TABLE scalable_timelineend (
    topic_id    bigint NOT NULL,
    timeline_id bigint NOT NULL,
    counters    jsonb NOT NULL,  -- The result of scalable_topic_counters, such as the end offset of each log.
    PRIMARY KEY (topic_id, timeline_id)
);
