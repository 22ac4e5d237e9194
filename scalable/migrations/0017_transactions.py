"""Create the tables for transactions. See docs/design/transactions.md."""

from django.db import migrations

TRANSACTIONS = """
CREATE TABLE transaction_header (
    transaction_id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    owner          text NOT NULL,
    state          text NOT NULL DEFAULT 'OPEN' CHECK (state IN ('OPEN', 'COMMITTED', 'ABORTED')),
    abort_reason   text CHECK (abort_reason IN ('client', 'admin', 'timeout', 'fenced', 'conflict')),
    label          text,
    epoch          bigint,
    attempt        bigint,
    started_at     timestamptz NOT NULL,
    expires_at     timestamptz NOT NULL,
    ended_at       timestamptz,
    incarnations   bigint[],  -- The topics that the transaction used. NULL until it ends.
    attempt_key    text,      -- A begin with the same label, epoch and key returns this transaction.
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

ALTER TABLE segment_batch ADD transaction_id uuid;

-- The last sequence in the aborted batches that were deleted from the log or its ancestors, or -1.
ALTER TABLE segment_sequence ADD aborted_sequence bigint NOT NULL DEFAULT -1;
"""
DROP_TRANSACTIONS = """
ALTER TABLE segment_sequence DROP aborted_sequence;
ALTER TABLE segment_batch DROP transaction_id;
DROP TABLE segment_aborted, transaction_label, transaction_hold, transaction_participant, transaction_header
CASCADE;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0016_split_samples_topic")]
    operations = [migrations.RunSQL(TRANSACTIONS, DROP_TRANSACTIONS)]
