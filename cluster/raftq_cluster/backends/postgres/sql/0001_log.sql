-- The database keeps the log, and each node applies it to its own state machine. DESIGN.md explains the protocol.
-- "raftq." stands for the name of the schema, which is configurable.

CREATE TABLE raftq.schema_version (  -- one row for each migration that was applied
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE raftq.store (
    cluster_id text PRIMARY KEY,
    -- The nodes publish their limits here, so that "insert" can raise an error before the caller commits.
    max_value_bytes bigint NOT NULL DEFAULT 16777216,
    is_full boolean NOT NULL DEFAULT false,
    full_prefixes text[] NOT NULL DEFAULT '{}'
);
INSERT INTO raftq.store VALUES (replace(gen_random_uuid()::text, '-', ''));

-- Nodes lock these rows, and never change them. Row locks need the UPDATE privilege, so other roles cannot block the
-- nodes. In contrast, any role can take an advisory lock, and USAGE on the schema is enough for a weak table lock.
CREATE TABLE raftq.lock (
    name text PRIMARY KEY
);
INSERT INTO raftq.lock VALUES ('log'), ('snapshot');

-- The entries, without gaps. The oldest are deleted once a snapshot covers them.
CREATE TABLE raftq.log (
    index bigint PRIMARY KEY,
    at bigint NOT NULL,                 -- ms since 1970, by the database's clock, because a node's fast clock
                                        -- would expire all leases
    server text NOT NULL,               -- see the function "server"
    epoch bigint NOT NULL,              -- increases whenever "server" changes
    kind smallint NOT NULL,             -- what "entry" is: 0 operations of a node, 1 tasks from the inbox,
                                        -- 2 nothing: a new epoch, 4 nothing: "format" was raised,
                                        -- 6 the tasks and chunks whose values have moved to the table "value",
                                        -- 7 nothing: clients may have been unable to renew their leases
    format smallint NOT NULL,           -- the log format of "entry"
    is_import boolean NOT NULL,         -- "entry" has a step of an import
    id uuid NOT NULL,                   -- random
    entry bytea NOT NULL
);
ALTER TABLE raftq.log ALTER entry SET STORAGE EXTERNAL;  -- compressing costs more than it saves

-- The state as of one entry, in parts. A node loads it, and applies the entries that follow.
CREATE TABLE raftq.snapshot (
    index bigint NOT NULL,
    part integer NOT NULL,
    id uuid NOT NULL,                   -- the id of the entry at "index"
    format smallint NOT NULL,
    records bytea NOT NULL,
    PRIMARY KEY (index, part)
);

-- Large values of tasks, and chunks of their journals, inboxes and streams. Rows never change.
CREATE TABLE raftq.value (
    id bigint NOT NULL,                 -- random, so a lost commit's id is not used again
    index bigint NOT NULL,              -- the log index of the entry that has added the row
    value bytea NOT NULL,
    PRIMARY KEY (id) INCLUDE (index)
);
ALTER TABLE raftq.value ALTER value SET STORAGE EXTERNAL;

-- The values that are no longer referenced from the log entry "index" on.
CREATE TABLE raftq.unused_value (id bigint PRIMARY KEY, index bigint NOT NULL);
CREATE INDEX ON raftq.unused_value (index);

-- What the nodes publish for the view "queues". Each write replaces the version.
CREATE TABLE raftq.queue_stats (
    name text PRIMARY KEY,
    tasks bigint, ready bigint, claimed bigint, delayed bigint, blocked bigint, retrying bigint, suspended bigint,
    paused boolean, oldest_ready_at bigint, claimable bigint, demand bigint, updated_at timestamptz
) WITH (fillfactor = 50);
CREATE TABLE raftq.queue_stats_version (
    version uuid NOT NULL, updated_at timestamptz NOT NULL, is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only));
INSERT INTO raftq.queue_stats_version VALUES (gen_random_uuid(), 'epoch');

CREATE VIEW raftq.queues AS
    SELECT name, tasks, ready, claimed, delayed, blocked, retrying, suspended, paused,
        to_timestamp(oldest_ready_at / 1000.0) AS oldest_ready_at, claimable, demand, updated_at
    FROM raftq.queue_stats;

-- Tasks that applications have inserted in their own transactions. A row is deleted by the transaction that logs it.
CREATE TABLE raftq.inbox (
    key bytea PRIMARY KEY,              -- the time of the insert in microseconds (8 bytes), then 8 random bytes
    xid xid8 NOT NULL DEFAULT pg_current_xact_id(),  -- only a hint for finding new rows quickly
    role name NOT NULL,                 -- the caller of "insert"
    may_change boolean NOT NULL,        -- it has the permission "change" on the queue
    is_new_id boolean NOT NULL,         -- the id was generated
    is_json boolean NOT NULL,           -- "value" is JSON text
    task text NOT NULL,                 -- the other fields, as an insert of the HTTP API
    value bytea NOT NULL
);
CREATE INDEX ON raftq.inbox (xid);

-- Tasks from the inbox that a node has found invalid. "take" keeps the newest of each role.
CREATE TABLE raftq.rejected (
    key bytea PRIMARY KEY,
    rejected_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    reason text NOT NULL,
    role name NOT NULL,
    task text NOT NULL,
    value bytea NOT NULL
);

-- The queues into which a role and its members may insert. The owner of the schema needs no row.
CREATE TABLE raftq.permission (
    role name NOT NULL,
    pattern text NOT NULL,              -- a queue name, or a prefix followed by "*"
    may_change boolean NOT NULL DEFAULT false,  -- also allows the inserts that need the permission "change" in the API
    PRIMARY KEY (role, pattern)
);

-- The running nodes, as of their last heartbeat. After a server crash the table is empty until the next heartbeats.
CREATE UNLOGGED TABLE raftq.member (
    session uuid PRIMARY KEY,
    name text NOT NULL,
    http text NOT NULL,
    text text NOT NULL,
    version text NOT NULL,
    applied bigint NOT NULL,            -- log index
    applied_id uuid NOT NULL,           -- the id of that entry
    applied_hash text NOT NULL,         -- the applied hash after that entry
    reads_format smallint NOT NULL,     -- the newest log format that it knows
    workers bytea NOT NULL,             -- its workers, as MessagePack
    warnings text[] NOT NULL,           -- its problems, which the other nodes report too
    max_stored_bytes bigint NOT NULL,   -- its limit, which applies on the other nodes too
    needed_index bigint NOT NULL,       -- the log index of the oldest state whose values it may still read
    seen_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    started_at timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (fillfactor = 50);

-- Raises an error if this server receives the log from another one, by physical or logical replication.
CREATE FUNCTION raftq.check_primary() RETURNS void LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_subscription name;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'the server is a standby' USING ERRCODE = 'read_only_sql_transaction';
    END IF;
    IF NOT EXISTS (SELECT FROM pg_subscription_rel r WHERE r.srrelid = 'raftq.log'::regclass) THEN
        RETURN;  -- saves the join below, which would run for each read and append behind a pooler
    END IF;
    -- PostgreSQL 13 hides pg_subscription.oid from ordinary roles, so a subscription is found by database and name.
    SELECT s.subname INTO v_subscription FROM pg_subscription_rel r
        JOIN pg_stat_subscription t ON t.subid = r.srsubid
        JOIN pg_subscription s ON s.subname = t.subname
        JOIN pg_database d ON d.oid = s.subdbid
    WHERE r.srrelid = 'raftq.log'::regclass AND d.datname = current_database() AND s.subenabled;
    IF FOUND THEN
        RAISE EXCEPTION 'the server is a logical replica: to switch over, make the old server read-only, wait until'
            ' this one has caught up, and run ALTER SUBSCRIPTION % DISABLE', quote_ident(v_subscription)
            USING ERRCODE = 'read_only_sql_transaction';
    END IF;
EXCEPTION WHEN insufficient_privilege THEN
    NULL;  -- a server that hides these catalogs must remain usable
END $$;

-- Identifies this copy of the log. The result changes with each promotion, pg_upgrade and restore of a dump. Managed
-- servers may deny access to some of its parts, which are then left out.
CREATE FUNCTION raftq.server() RETURNS text LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    v_system bigint;
    v_timeline text;
BEGIN
    PERFORM raftq.check_primary();  -- a pooler can switch servers without closing the node's connection
    BEGIN
        v_system := (pg_control_system()).system_identifier;
    EXCEPTION WHEN OTHERS THEN
        NULL;
    END;
    BEGIN
        v_timeline := substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8);
    EXCEPTION WHEN OTHERS THEN
        NULL;
    END;
    RETURN concat(v_system, '/', v_timeline, '/', 'raftq.log'::regclass::oid);
END $$;

-- Raises an error while a dump is being restored. A restore adds a table's primary key and triggers last.
CREATE FUNCTION raftq.check_restored() RETURNS void LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_table text;
BEGIN
    SELECT t.name INTO v_table FROM unnest(ARRAY[
        'history', 'history_coverage', 'history_deletions', 'history_stats', 'history_usage', 'inbox', 'lock', 'log',
        'member', 'permission', 'queue_stats', 'queue_stats_version', 'rejected', 'schema_version', 'snapshot', 'store',
        'unused_value', 'value']) AS t (name), to_regclass('raftq.' || t.name) AS relation
    WHERE NOT EXISTS (SELECT FROM pg_constraint c WHERE c.conrelid = relation AND c.contype = 'p')
        OR (SELECT count(*) FROM pg_trigger g WHERE g.tgrelid = relation)
            < CASE t.name WHEN 'history' THEN 3 WHEN 'history_stats' THEN 2 ELSE 0 END;
    IF FOUND THEN
        RAISE EXCEPTION 'the table raftq.% lacks its primary key or a trigger: a restore has not finished', v_table
            USING ERRCODE = 'RQ006';
    END IF;
END $$;

-- Returns whether the table "log" still has the OID in a result of the function "server". A restore can replace the
-- table while sessions stay open.
CREATE FUNCTION raftq.has_same_table(server text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN coalesce(split_part(server, '/', 3) = 'raftq.log'::regclass::oid::text, false);
END $$;

-- Returns the identity of the server if the last entry was written by another one, and otherwise NULL. Raises an error
-- if the log is still in an epoch before the one that a node has seen: this is an old primary that came back.
-- Also raises one if the schema of a new server is incomplete.
CREATE FUNCTION raftq.check_server(last_server text, last_epoch bigint, seen_epoch bigint) RETURNS text
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    v_new text := nullif(raftq.server(), last_server);
BEGIN
    IF v_new IS NULL AND last_epoch < seen_epoch THEN
        RAISE EXCEPTION
            'another server has taken over from this one; if you went back to it on purpose, restart the node'
            USING ERRCODE = 'RQ005';
    ELSIF v_new IS NOT NULL THEN
        PERFORM raftq.check_restored();
    END IF;
    RETURN v_new;
END $$;

-- Raises an error unless a node's last applied entry is in this log.
CREATE FUNCTION raftq.check_node(after bigint, after_id uuid) RETURNS void LANGUAGE plpgsql STABLE AS $$
#variable_conflict use_column
DECLARE
    base record;
BEGIN
    IF EXISTS (SELECT FROM raftq.log l WHERE l.index = after AND l.id = after_id) THEN
        RETURN;
    END IF;
    -- Nothing has been logged yet, or nothing since the snapshot.
    SELECT s.index, s.id INTO base FROM raftq.snapshot s LIMIT 1;
    IF after = coalesce(base.index, 0) AND after_id = coalesce(base.id, after_id)
            AND after + 1 = coalesce((SELECT l.index FROM raftq.log l ORDER BY l.index LIMIT 1), after + 1) THEN
        RETURN;
    END IF;
    RAISE EXCEPTION 'the log does not have entry %', after USING ERRCODE = 'RQ003';
END $$;

-- The next entries: up to 500, and about 4 MiB.
CREATE FUNCTION raftq.entries(after bigint)
RETURNS TABLE (index bigint, id uuid, at bigint, epoch bigint, kind smallint, format smallint, entry bytea)
LANGUAGE sql STABLE AS $$
    SELECT l.index, l.id, l.at, l.epoch, l.kind, l.format, l.entry
    FROM (
        SELECT n.*, sum(octet_length(n.entry)) OVER (ORDER BY n.index) - octet_length(n.entry) AS bytes_before
        FROM raftq.log n WHERE n.index > after ORDER BY n.index LIMIT 500) l
    WHERE l.bytes_before < 4194304 ORDER BY l.index
$$;

-- Takes the lock that orders the entries, until the end of the transaction. A row lock writes WAL, so the commit waits
-- for the synchronous standbys even if the transaction changes nothing.
CREATE FUNCTION raftq.lock_log() RETURNS void LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    PERFORM FROM raftq.lock k WHERE k.name = 'log' FOR UPDATE;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'the row ''log'' of the table raftq.lock was deleted';
    END IF;
END $$;

-- The keys of the inbox rows that were committed after the snapshot "seen". This reads none of the older rows, which
-- are deleted but may not be vacuumed yet. It can miss rows that come from another server.
CREATE FUNCTION raftq.committed_since(seen pg_snapshot) RETURNS SETOF bytea LANGUAGE sql STABLE AS $$
    SELECT i.key FROM raftq.inbox i
        WHERE i.xid >= pg_snapshot_xmax(seen) AND i.xid < pg_snapshot_xmax(pg_current_snapshot())
    UNION ALL
    SELECT i.key FROM raftq.inbox i WHERE i.xid = ANY (ARRAY(
        SELECT x FROM pg_snapshot_xip(seen) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
$$;

-- Returns the next batch of the inbox, oldest first: up to "max_rows" rows, and about "max_bytes". Those are the rows
-- committed since "seen", if it is given and they are few enough. Otherwise they are the rows with a key above
-- "after_key" and up to "last_key". If there may be more, "next_last_key" is not NULL, and the two columns "next_…" are
-- the arguments for the next call. The result has at least one row, so the caller always gets the current snapshot.
--
-- LIMIT does not count invisible rows, and an open transaction can leave many of them. So a table that is much larger
-- than a batch is scanned in windows of insertion time, until "max_ms" have passed. A window spans one second, or 1/128
-- of its age if that is more; so 2,300 of them reach back to 1970.
--
-- In this and the next functions, sequential and bitmap scans are disabled: a plan cached while a table was small would
-- keep reading all of it. That inflates the cost of some plans, so JIT is disabled too, or it would compile them.
CREATE FUNCTION raftq.peek(
    seen text, after_key bytea, last_key bytea, max_rows integer, max_bytes bigint, max_ms integer)
RETURNS TABLE (
    snapshot text, next_last_key bytea, next_after_key bytea,
    key bytea, may_change boolean, is_new_id boolean, is_json boolean, task text, value bytea)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    v_keys bytea[];
    v_count integer;
    v_deadline timestamptz := clock_timestamp() + max_ms * interval '1 ms';
    v_now_us bigint := floor(extract(epoch FROM now()) * 1000000);  -- before the snapshot was taken
    v_is_large boolean;
    v_us bigint;
    v_from bytea;
    v_to bytea;
BEGIN
    IF seen IS NOT NULL THEN
        v_keys := ARRAY(
            SELECT k FROM (SELECT k FROM raftq.committed_since(seen::pg_snapshot) k LIMIT max_rows + 1) n ORDER BY k);
    END IF;
    IF seen IS NULL OR cardinality(v_keys) > max_rows THEN
        -- The pass ends at the present, or at a visible row with a later time.
        last_key := coalesce(
            (SELECT i.key FROM raftq.inbox i WHERE i.key > int8send(v_now_us) AND i.key <= last_key
                ORDER BY i.key DESC LIMIT 1),
            least(last_key, int8send(v_now_us)));
        v_is_large := pg_relation_size('raftq.inbox') > 16 * max_bytes;
        v_us := ('x' || encode(substr(after_key, 1, 8), 'hex'))::bit(64)::bigint;
        v_keys := '{}';
        v_to := after_key;
        LOOP
            v_us := v_us + greatest(1000000, abs(v_now_us - v_us) / 128);
            v_from := v_to;
            v_to := least(last_key, CASE WHEN v_is_large AND v_us < v_now_us THEN int8send(v_us) END);
            v_keys := v_keys || ARRAY(
                SELECT i.key FROM raftq.inbox i WHERE i.key > v_from AND i.key <= v_to
                ORDER BY i.key LIMIT max_rows + 1 - cardinality(v_keys));
            EXIT WHEN v_to = last_key OR cardinality(v_keys) > max_rows OR clock_timestamp() >= v_deadline;
        END LOOP;
    END IF;
    SELECT count(*) INTO v_count FROM (
        SELECT sum(octet_length(i.task) + octet_length(i.value))
            OVER (ORDER BY i.key ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
        FROM raftq.inbox i WHERE i.key = ANY (v_keys[:max_rows])) n
    WHERE coalesce(n.bytes_before, 0) < max_bytes;
    IF v_count < cardinality(v_keys) THEN
        last_key := CASE WHEN v_to IS NULL THEN v_keys[cardinality(v_keys)] ELSE last_key END;
        v_to := v_keys[v_count];
    END IF;
    RETURN QUERY SELECT pg_current_snapshot()::text, CASE WHEN v_to < last_key THEN last_key END, v_to,
            i.key, i.may_change, i.is_new_id, i.is_json, i.task, i.value
        FROM (SELECT) one LEFT JOIN raftq.inbox i ON i.key = ANY (v_keys[:v_count]) ORDER BY i.key;
END $$;

-- Takes the lock for writing to a table, and returns whether it could. CREATE INDEX, for example, prevents that. The
-- timeout is long enough for autovacuum to give up its lock.
CREATE FUNCTION raftq.try_lock(relation regclass) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET lock_timeout = '500ms' AS $$
BEGIN
    EXECUTE format('LOCK TABLE %s IN ROW EXCLUSIVE MODE', relation);
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END $$;

-- Moves the rows of the inbox that have a reason to the table "rejected", which keeps the newest 10,000 rows and 64 MiB
-- of each role. They stay in the inbox while another transaction has locked them, or that table.
CREATE FUNCTION raftq.reject(keys bytea[], reasons text[]) RETURNS void
LANGUAGE plpgsql VOLATILE SET lock_timeout = '20ms' AS $$
DECLARE
    given record;
BEGIN
    FOR given IN SELECT * FROM unnest(keys, reasons) AS u (key, reason) WHERE u.reason IS NOT NULL LOOP
        WITH taken AS (
            DELETE FROM raftq.inbox i
            WHERE i.key = (SELECT l.key FROM raftq.inbox l WHERE l.key = given.key FOR UPDATE SKIP LOCKED) RETURNING *)
        INSERT INTO raftq.rejected (key, reason, role, task, value)
            SELECT t.key, given.reason, t.role, t.task, t.value FROM taken t ON CONFLICT DO NOTHING;
    END LOOP;
    DELETE FROM raftq.rejected r WHERE r.key = ANY (ARRAY(
        SELECT l.key FROM raftq.rejected l WHERE l.key = ANY (ARRAY(
            SELECT n.key FROM (
                SELECT j.key, count(*) OVER newer AS tasks,
                    sum(octet_length(j.reason) + octet_length(j.task) + octet_length(j.value)) OVER newer AS bytes
                FROM raftq.rejected j
                WINDOW newer AS (PARTITION BY j.role ORDER BY j.key DESC)) n
            WHERE n.tasks > 10000 OR n.bytes > 67108864))
        FOR UPDATE SKIP LOCKED));
EXCEPTION WHEN lock_not_available THEN
    NULL;
END $$;

-- Deletes rows of the inbox, and returns the concatenated "segments" of those that were still there, or NULL if there
-- are none. A row with a reason is rejected instead. A row that another transaction has locked is skipped, because the
-- caller holds the lock of the log, and waiting would block all nodes. A later sweep finds the row again.
CREATE FUNCTION raftq.take(keys bytea[], segments bytea[], reasons text[]) RETURNS bytea
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    given record;
    v_taken bytea[];
BEGIN
    FOR given IN SELECT * FROM unnest(keys, segments, reasons) AS u (key, segment, reason) WHERE u.reason IS NULL LOOP
        DELETE FROM raftq.inbox i
            WHERE i.key = (SELECT l.key FROM raftq.inbox l WHERE l.key = given.key FOR UPDATE SKIP LOCKED);
        IF FOUND THEN
            v_taken := array_append(v_taken, given.segment);
        END IF;
    END LOOP;
    IF cardinality(array_remove(reasons, NULL)) > 0 THEN
        PERFORM raftq.reject(keys, reasons);
    END IF;
    RETURN (SELECT string_agg(u.segment, '' ORDER BY u.n) FROM unnest(v_taken) WITH ORDINALITY AS u (segment, n));
END $$;

-- Returns the entries after a node's last applied entry. They are preceded by a row of kind 5 if the server has changed
-- since the last entry, or else by a row of kind 3 if the inbox has rows that were committed since "inbox_seen".
-- "is_same_server" says that the node has appended in this session, which saves identifying the server again.
CREATE FUNCTION raftq.read(after bigint, after_id uuid, seen_epoch bigint, is_same_server boolean, inbox_seen text)
RETURNS TABLE (index bigint, id uuid, at bigint, epoch bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    last record;
    v_new_server text;
BEGIN
    SELECT l.index, l.id, l.server, l.epoch INTO last FROM raftq.log l ORDER BY l.index DESC LIMIT 1;
    IF NOT is_same_server OR last.epoch <> seen_epoch OR NOT raftq.has_same_table(last.server) THEN
        v_new_server := raftq.check_server(last.server, last.epoch, seen_epoch);
    END IF;
    IF v_new_server <> last.server THEN
        RETURN QUERY SELECT after, after_id, 0::bigint, 0::bigint, 5::smallint, 0::smallint, ''::bytea;
    ELSIF inbox_seen IS NOT NULL AND EXISTS (SELECT FROM raftq.committed_since(inbox_seen::pg_snapshot)) THEN
        RETURN QUERY SELECT after, after_id, 0::bigint, 0::bigint, 3::smallint, 0::smallint, ''::bytea;
    END IF;
    IF (last.index, last.id) IS DISTINCT FROM (after, after_id) THEN
        PERFORM raftq.check_node(after, after_id);
        RETURN QUERY SELECT * FROM raftq.entries(after);
    END IF;
END $$;

-- Appends an entry unless the log has it, and returns the entries after the node's last applied entry. The given tasks
-- are moved from the inbox to the log first. If the inbox has rows that were committed since "inbox_seen", this only
-- returns a row of kind 3, so that the node can call again with those tasks. This needs the isolation level
-- READ COMMITTED, so that each statement after the lock sees the whole log.
CREATE FUNCTION raftq.append(
    after bigint, after_id uuid, seen_epoch bigint, is_same_server boolean, reads_format integer, test_ms bigint,
    deadline_ms bigint, marker_id uuid,  -- after this time, an entry of kind 7 with this id precedes the new ones
    new_id uuid, new_entry bytea, is_import boolean,
    inbox_seen text, task_keys bytea[], task_segments bytea[], task_reasons text[],  -- see "take"
    value_ids bigint[], new_values bytea[]  -- the rows for an entry of kind 6
)
RETURNS TABLE (index bigint, id uuid, at bigint, epoch bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql VOLATILE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    last record;
    v_new_server text;
    v_now_ms bigint;
    v_tasks bytea;
BEGIN
    IF inbox_seen IS NOT NULL AND EXISTS (SELECT FROM raftq.committed_since(inbox_seen::pg_snapshot)) THEN
        RETURN QUERY SELECT after, after_id, 0::bigint, 0::bigint, 3::smallint, 0::smallint, ''::bytea;
        RETURN;
    END IF;
    IF task_keys IS NOT NULL AND NOT raftq.try_lock('raftq.inbox') THEN
        task_keys := NULL;
    END IF;
    IF value_ids IS NOT NULL AND NOT raftq.try_lock('raftq.value') THEN
        RETURN;
    END IF;
    PERFORM raftq.lock_log();
    SELECT l.index, l.id, l.server, l.epoch, l.format INTO last FROM raftq.log l ORDER BY l.index DESC LIMIT 1;
    IF NOT is_same_server OR last.epoch <> seen_epoch OR NOT raftq.has_same_table(last.server) THEN
        v_new_server := raftq.check_server(last.server, last.epoch, seen_epoch);
    END IF;
    IF (last.index, last.id) IS DISTINCT FROM (after, after_id) THEN
        PERFORM raftq.check_node(after, after_id);
        -- Append nothing if the node is far behind, because it must not read much while it holds the lock; if the log
        -- has the entry; if the node brings tasks and does not know of an import, which would refuse them; or if it
        -- brings values that another node has probably just stored.
        IF last.index > after + 500 OR EXISTS (
            SELECT FROM raftq.log l WHERE l.index > after
                AND (l.id = new_id OR (l.is_import AND task_keys IS NOT NULL) OR (l.kind = 6 AND value_ids IS NOT NULL))
        ) THEN
            RETURN QUERY SELECT * FROM raftq.entries(after);
            RETURN;
        END IF;
    END IF;
    IF last.format > reads_format THEN
        RAISE EXCEPTION 'the log has format %, and this node knows up to %', last.format, reads_format
            USING ERRCODE = 'RQ004';
    END IF;
    v_now_ms := floor(extract(epoch FROM clock_timestamp()) * 1000);
    IF v_new_server IS NOT NULL THEN
        -- The time makes the new epoch higher than those of a history that was abandoned by restoring an older dump.
        last.epoch := greatest(v_now_ms, last.epoch + 1, seen_epoch + 1);
        last.server := v_new_server;
        IF last.index IS NULL THEN
            last.index := after;
            last.format := reads_format;
        ELSE
            last.index := last.index + 1;
            INSERT INTO raftq.log VALUES (
                last.index, coalesce(test_ms, v_now_ms), last.server, last.epoch, 2, last.format, false,
                gen_random_uuid(), '');
        END IF;
    END IF;
    v_now_ms := coalesce(test_ms, v_now_ms);
    IF v_now_ms > deadline_ms THEN
        last.index := last.index + 1;
        INSERT INTO raftq.log VALUES (
            last.index, v_now_ms, last.server, last.epoch, 7, last.format, false, marker_id, '');
    END IF;
    IF task_keys IS NOT NULL THEN
        v_tasks := raftq.take(task_keys, task_segments, task_reasons);
    END IF;
    IF v_tasks IS NOT NULL THEN
        last.index := last.index + 1;
        INSERT INTO raftq.log VALUES (
            last.index, v_now_ms, last.server, last.epoch, 1, last.format, false, gen_random_uuid(), v_tasks);
    END IF;
    last.index := last.index + 1;
    INSERT INTO raftq.log VALUES (last.index, v_now_ms, last.server, last.epoch,
        CASE WHEN value_ids IS NULL THEN 0 ELSE 6 END, last.format, append.is_import, new_id, new_entry);
    IF value_ids IS NOT NULL THEN
        INSERT INTO raftq.value SELECT unnest(value_ids), last.index, unnest(new_values);
    END IF;
    IF last.index = after + 1 AND value_ids IS NULL THEN
        RETURN QUERY SELECT last.index, new_id, v_now_ms, last.epoch, 0::smallint, last.format, ''::bytea;
    ELSE
        RETURN QUERY SELECT * FROM raftq.entries(after);
    END IF;
END $$;

-- Switches the log to a newer format.
CREATE FUNCTION raftq.raise_format(new_format integer) RETURNS void LANGUAGE sql VOLATILE AS $$
    SELECT raftq.lock_log();
    INSERT INTO raftq.log
        SELECT l.index + 1, l.at, l.server, l.epoch, 4, new_format, false, gen_random_uuid(), ''
        FROM (SELECT * FROM raftq.log ORDER BY index DESC LIMIT 1) l WHERE l.format < new_format;
$$;

-- Deletes the oldest entries that the snapshot covers, up to 10,000 and about 32 MiB, and returns whether there were
-- any. It keeps up to "entries_kept" and "bytes_kept" before the snapshot, for nodes that lag slightly.
CREATE FUNCTION raftq.compact(entries_kept bigint, bytes_kept bigint) RETURNS boolean
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    v_snapshot bigint := (SELECT max(s.index) FROM raftq.snapshot s);
    v_first_kept bigint;
    v_last_deleted bigint;
BEGIN
    SELECT coalesce(min(n.index), v_snapshot) INTO v_first_kept FROM (
        SELECT l.index, sum(octet_length(l.entry)) OVER (ORDER BY l.index DESC) AS bytes
        FROM raftq.log l WHERE l.index < v_snapshot AND l.index >= v_snapshot - entries_kept) n
    WHERE n.bytes <= bytes_kept;
    SELECT max(n.index) INTO v_last_deleted FROM (
        SELECT l.index, sum(octet_length(l.entry)) OVER (ORDER BY l.index) - octet_length(l.entry) AS bytes_before
        FROM raftq.log l WHERE l.index < v_first_kept ORDER BY l.index LIMIT 10000) n
    WHERE n.bytes_before < 33554432;
    DELETE FROM raftq.log l WHERE l.index <= v_last_deleted;
    RETURN FOUND;
END $$;

CREATE FUNCTION raftq.read_values(ids bigint[]) RETURNS TABLE (id bigint, value bytea)
LANGUAGE sql STABLE SET enable_seqscan = off SET jit = off SET lock_timeout = '1s' AS $$
    SELECT v.id, v.value FROM raftq.value v WHERE v.id = ANY (ids)
$$;

-- Deletes unused values that no running node needs, up to 1,000 and about 32 MiB, and returns whether there were any.
CREATE FUNCTION raftq.delete_values() RETURNS boolean
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off SET jit = off SET lock_timeout = '500ms' AS $$
DECLARE
    v_ids bigint[] := ARRAY(
        SELECT u.id FROM raftq.unused_value u WHERE u.index <= (SELECT min(m.needed_index) FROM raftq.member m)
        ORDER BY u.index LIMIT 1000 FOR UPDATE SKIP LOCKED);
BEGIN
    SET LOCAL synchronous_commit = off;
    v_ids := ARRAY(
        SELECT n.id FROM (
            SELECT u.id, sum((SELECT octet_length(v.value) FROM raftq.value v WHERE v.id = u.id))
                OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
            FROM unnest(v_ids) AS u (id)) n
        WHERE coalesce(n.bytes_before, 0) < 33554432);
    DELETE FROM raftq.value v WHERE v.id = ANY (v_ids);
    DELETE FROM raftq.unused_value u WHERE u.id = ANY (v_ids);
    RETURN FOUND;
END $$;

-- Replaces rows of "queue_stats", and deletes those that are given only by name. Returns the new version, or does
-- nothing and returns NULL if the version is not "old_version".
CREATE FUNCTION raftq.publish_queues(old_version uuid, changed json) RETURNS uuid
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off SET jit = off AS $$
DECLARE
    v_version uuid;
    v_rows raftq.queue_stats[] := ARRAY(SELECT json_populate_recordset(NULL::raftq.queue_stats, changed));
BEGIN
    SET LOCAL synchronous_commit = off;
    UPDATE raftq.queue_stats_version SET version = gen_random_uuid(), updated_at = now()
        WHERE version = old_version RETURNING version INTO v_version;
    IF FOUND THEN
        DELETE FROM raftq.queue_stats WHERE name = ANY (ARRAY(SELECT name FROM unnest(v_rows) WHERE tasks IS NULL));
        INSERT INTO raftq.queue_stats
            SELECT name, tasks, ready, claimed, delayed, blocked, retrying, suspended, paused, oldest_ready_at,
                claimable, demand, now()
            FROM unnest(v_rows) WHERE tasks IS NOT NULL
        ON CONFLICT (name) DO UPDATE SET (name, tasks, ready, claimed, delayed, blocked, retrying, suspended, paused,
            oldest_ready_at, claimable, demand, updated_at) = ROW(excluded.*);
    END IF;
    RETURN v_version;
END $$;

-- Raises an error unless a name has the form that the API requires. NULL passes.
CREATE FUNCTION raftq.check_name(what text, name text, max_bytes integer) RETURNS void LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    -- The second pattern has Unicode's separators, format characters and private use area.
    IF octet_length(name) NOT BETWEEN 1 AND max_bytes OR name ~ E'[\\u0001-\\u0020\\u007f-\\u00a0]'
        OR name ~
        E'[\\u00ad\\u061c\\u1680\\u180e\\u2000-\\u200f\\u2028-\\u202f\\u205f-\\u206f\\u3000\\ue000-\\uf8ff\\ufeff]'
    THEN
        RAISE EXCEPTION 'raftq: % has 1 to % bytes, and no space or control character', what, max_bytes
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
END $$;

-- Raises an error for the usual mistakes in the fields of a task, while the caller can still handle it. The node that
-- takes the task from the inbox runs all checks of the API, so nothing depends on this function being complete.
CREATE FUNCTION raftq.check_task(task jsonb, delay_ms bigint, json_text text) RETURNS void
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    max_duration_ms constant bigint := 315360000000;  -- ten years
    v_queue text := coalesce(task->>'queue', '');
    v_id text := task->>'id';
    v_mistake text;
BEGIN
    PERFORM raftq.check_name('a queue''s name', v_queue, 256), raftq.check_name('an id', v_id, 64),
        raftq.check_name('the name of a group', task->>'group', 64);
    v_mistake := CASE
        WHEN task ? 'at' AND delay_ms <> 0 THEN 'at most one of at and delay_ms may be given'
        WHEN (task->'at')::bigint NOT BETWEEN 0 AND 9007199254740991 THEN 'at is in milliseconds, from 0 to 2^53 - 1'
        WHEN (task->'at')::bigint BETWEEN 1000000000 AND 9999999999
            THEN 'at looks like Unix seconds, but a time is in milliseconds since the epoch'
        WHEN least(delay_ms, (task->'expires_ms')::bigint, (task->'keep_ms')::bigint) < 0
            OR greatest(delay_ms, (task->'expires_ms')::bigint, (task->'keep_ms')::bigint) > max_duration_ms
            THEN 'delay_ms, expires_ms and keep_ms are from 0 to ten years'
        WHEN jsonb_typeof(task->'headers') <> 'object' THEN 'headers is a JSON object'
        WHEN jsonb_array_length(jsonb_path_query_array(task->'headers', 'strict $.*')) > 64
            OR jsonb_path_exists(task->'headers', 'strict $.* ? (@.type() != "string")')
            OR octet_length(task->>'headers') > 262144 THEN 'headers has up to 64 strings, and 256 KiB'
        WHEN octet_length(task->>'key') > 256 THEN 'a key has up to 256 bytes'
        WHEN task->>'kind' NOT IN ('job', 'workflow') THEN 'kind is task, job or workflow'
        WHEN task->>'options_from' NOT IN ('stub', 'code') THEN 'options_from is record, stub or code'
        WHEN (task->'attempt')::integer < 0 THEN 'attempt is 0 or more'
    END;
    -- Reject lone surrogates, which the type json accepts but clients cannot read. A cast to jsonb detects them. That
    -- cast also rejects \u0000, which is therefore replaced first.
    IF strpos(lower(json_text), E'\\ud') > 0 THEN
        BEGIN
            PERFORM replace(json_text, E'\\u0000', E'\\u0001')::jsonb;
        EXCEPTION WHEN invalid_text_representation THEN
            v_mistake := 'a text in the value has half of a surrogate pair';
        END;
    END IF;
    IF v_mistake IS NOT NULL THEN
        RAISE EXCEPTION 'raftq: %', v_mistake USING ERRCODE = 'invalid_parameter_value';
    END IF;
END $$;

-- Returns whether a role has the permission "change" on a queue. Raises an error if it may not insert the task there.
CREATE FUNCTION raftq.authorize(caller name, queue text, job_header jsonb) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_may_change boolean;
BEGIN
    IF pg_has_role(caller, current_user, 'USAGE') THEN  -- "insert" runs as its owner
        RETURN true;
    END IF;
    SELECT bool_or(p.may_change) INTO v_may_change FROM raftq.permission p
    WHERE (p.pattern = queue OR (right(p.pattern, 1) = '*' AND starts_with(queue, left(p.pattern, -1))))
        AND pg_has_role(caller, to_regrole(quote_ident(p.role)), 'USAGE');
    IF v_may_change IS NULL THEN
        RAISE EXCEPTION 'raftq: role % may not insert into queue %', caller, queue
            USING ERRCODE = 'insufficient_privilege',
            HINT = format('To allow it, run: INSERT INTO raftq.permission VALUES (%L, %L)', caller, queue);
    END IF;
    IF strpos(queue, '/raftq-schedules') > 0 THEN
        RAISE EXCEPTION 'raftq: queue % is reserved for schedules', queue USING ERRCODE = 'invalid_parameter_value';
    END IF;
    -- Finished jobs, and header fields that workers trust, need the permission "change". The node checks that again,
    -- but by then the caller has committed.
    IF NOT v_may_change AND (
        queue LIKE '%/done/gc=0'
        OR job_header ?| ARRAY['fork_of', 'incompatible_since', 'progress', 'runs', 'successor', 'validated']
    ) THEN
        RAISE EXCEPTION 'raftq: role % needs may_change to insert this task into queue %', caller, queue
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    RETURN v_may_change;
END $$;

-- The common part of "insert" and "insert_bytes". A role that calls it directly lacks the privileges on the tables.
CREATE FUNCTION raftq.add_to_inbox(
    fields jsonb, delay_ms bigint, value bytea, json_text text, job_header json, wake boolean
) RETURNS text LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    v_now_us bigint := floor(extract(epoch FROM clock_timestamp()) * 1000000);
    v_caller name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    v_task jsonb := jsonb_strip_nulls(fields);  -- NULL means the default
    v_id text := coalesce(v_task->>'id', replace(gen_random_uuid()::text, '-', ''));
    -- Only for the checks. The header is stored as text, because jsonb rejects \u0000.
    v_header jsonb := replace(job_header::text, E'\\u0000', E'\\u0001')::jsonb;
    v_at bigint;
    v_may_change boolean;
    v_store record;
BEGIN
    PERFORM raftq.check_task(v_task, delay_ms, json_text);
    IF jsonb_typeof(v_header) <> 'object' THEN
        RAISE EXCEPTION 'raftq: job_header is a JSON object' USING ERRCODE = 'invalid_parameter_value';
    END IF;
    v_may_change := raftq.authorize(v_caller, v_task->>'queue', v_header);
    SELECT s.max_value_bytes, s.is_full, s.full_prefixes INTO v_store FROM raftq.store s;
    IF value IS NULL OR octet_length(value) + coalesce(octet_length(job_header::text), 0) > v_store.max_value_bytes THEN
        RAISE EXCEPTION 'raftq: a value is not NULL, and has at most % bytes (max_value_bytes)', v_store.max_value_bytes
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF v_store.is_full THEN
        RAISE EXCEPTION 'raftq: the store is full (max_stored_bytes or max_database_bytes)'
            USING ERRCODE = 'configuration_limit_exceeded';
    END IF;
    IF split_part(ltrim(v_task->>'queue', '/'), '/', 1) = ANY (v_store.full_prefixes) THEN
        RAISE EXCEPTION 'raftq: the prefix of queue % is over its storage quota', v_task->>'queue'
            USING ERRCODE = 'configuration_limit_exceeded';
    END IF;
    v_at := coalesce((v_task->'at')::bigint, v_now_us / 1000 + coalesce(delay_ms, 0));
    INSERT INTO raftq.inbox (key, role, may_change, is_new_id, is_json, task, value) VALUES (
        int8send(v_now_us) || substr(uuid_send(gen_random_uuid()), 9), v_caller, v_may_change, NOT v_task ? 'id',
        json_text IS NOT NULL,
        left((v_task || jsonb_build_object('id', v_id, 'at', v_at))::text, -1)
            || coalesce(', "job_header": ' || job_header::text, '') || '}',
        value);
    IF wake THEN
        PERFORM pg_notify(split_part('raftq.', '.', 1) || '_log', '');
    END IF;
    RETURN v_id;
END $$;

-- Inserts a task in the caller's own transaction, and returns its id:
--
--     SELECT raftq.insert('/mail/out', '{"to": "ada@example.org"}');
--
-- The task is created if and only if that transaction commits and no task has its id by then. Nodes poll for such tasks
-- once a second. With wake => true they are notified at the commit. PostgreSQL serializes commits that notify, so use
-- that only at low insert rates. The caller needs USAGE on the schema and a row in the table "permission".
CREATE FUNCTION raftq.insert(
    queue text, value json, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, wake boolean DEFAULT false, task_group text DEFAULT '',
    expires_ms bigint DEFAULT NULL, keep_ms bigint DEFAULT NULL, headers json DEFAULT NULL, task_key text DEFAULT '',
    kind text DEFAULT 'task', job_header json DEFAULT NULL, options_from text DEFAULT 'record'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN raftq.add_to_inbox(
        jsonb_build_object(
            'queue', queue, 'id', id, 'at', at, 'priority', priority, 'attempt', attempt,
            'group', nullif(task_group, ''),
            'expires_ms', expires_ms, 'keep_ms', keep_ms, 'headers', headers, 'key', nullif(task_key, ''),
            'kind', nullif(kind, 'task'), 'options_from', nullif(options_from, 'record')),
        delay_ms, convert_to(value::text, 'UTF8'), value::text, job_header, wake);
END $$;

-- Like "insert", but the value is a byte string.
CREATE FUNCTION raftq.insert_bytes(
    queue text, value bytea, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, wake boolean DEFAULT false, task_group text DEFAULT '',
    expires_ms bigint DEFAULT NULL, keep_ms bigint DEFAULT NULL, headers json DEFAULT NULL, task_key text DEFAULT '',
    kind text DEFAULT 'task', job_header json DEFAULT NULL, options_from text DEFAULT 'record'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN raftq.add_to_inbox(
        jsonb_build_object(
            'queue', queue, 'id', id, 'at', at, 'priority', priority, 'attempt', attempt,
            'group', nullif(task_group, ''),
            'expires_ms', expires_ms, 'keep_ms', keep_ms, 'headers', headers, 'key', nullif(task_key, ''),
            'kind', nullif(kind, 'task'), 'options_from', nullif(options_from, 'record')),
        delay_ms, value, NULL, job_header, wake);
END $$;

-- The job history (raftq_cluster/history). With the collation "C", a search ignores the case of ASCII letters only, as
-- in SQLite.
CREATE TABLE raftq.history (
    position bigint PRIMARY KEY,
    ended bigint NOT NULL,
    expires bigint NOT NULL,
    queue text COLLATE "C" NOT NULL,
    id text COLLATE "C" NOT NULL,
    created bigint NOT NULL,
    outcome smallint NOT NULL,
    claims bigint NOT NULL,
    started bigint NOT NULL,
    worker text COLLATE "C" NOT NULL,
    error text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    value text COLLATE "C" NOT NULL,
    result text COLLATE "C" NOT NULL,
    details text COLLATE "C" NOT NULL,
    task_group text COLLATE "C" NOT NULL,
    is_workflow smallint NOT NULL
);
CREATE INDEX ON raftq.history (ended, position);
CREATE INDEX ON raftq.history (expires);
CREATE INDEX ON raftq.history (queue, ended, position);
CREATE INDEX ON raftq.history (id, ended, position);
CREATE INDEX ON raftq.history (key, ended, position) WHERE key <> '';
CREATE INDEX ON raftq.history (outcome, ended, position) WHERE outcome > 0;
CREATE INDEX ON raftq.history (created, id) WHERE is_workflow > 0;

CREATE TABLE raftq.history_stats (
    queue text COLLATE "C",
    hour bigint,
    outcome smallint,
    ran_ms bigint,
    tasks bigint NOT NULL,
    expires bigint NOT NULL,
    PRIMARY KEY (queue, hour, outcome, ran_ms)
);

CREATE TABLE raftq.history_deletions (
    id text PRIMARY KEY,
    until bigint NOT NULL,
    expires bigint NOT NULL,
    selection text NOT NULL,
    deleted bigint NOT NULL,
    is_done smallint NOT NULL
);

-- One row, which says which part of the log has been recorded. Each write to the history locks it.
CREATE TABLE raftq.history_coverage (coverage text NOT NULL, is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only));
INSERT INTO raftq.history_coverage VALUES ('{}');

-- The estimated size of each prefix's rows with their index entries (history/eviction.py). The size of the files cannot
-- serve as the limit, because it does not shrink when rows are deleted.
CREATE TABLE raftq.history_usage (prefix text COLLATE "C" PRIMARY KEY, bytes bigint NOT NULL, oldest bigint NOT NULL);

CREATE FUNCTION raftq.count_history_bytes() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    v_sign integer := CASE TG_OP WHEN 'INSERT' THEN 1 ELSE -1 END;
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        DELETE FROM raftq.history_usage;
    ELSIF TG_TABLE_NAME = 'history' THEN
        INSERT INTO raftq.history_usage AS u
        SELECT split_part(ltrim(a.queue, '/'), '/', 1), v_sign * sum(
            300 + 2 * (octet_length(a.queue) + octet_length(a.id) + octet_length(a.key)) + octet_length(a.worker)
            + octet_length(a.error) + octet_length(a.value) + octet_length(a.result) + octet_length(a.details)
        ), min(a.position) FROM affected a GROUP BY 1
        ON CONFLICT (prefix) DO UPDATE SET bytes = u.bytes + excluded.bytes, oldest = least(u.oldest, excluded.oldest);
    ELSE
        INSERT INTO raftq.history_usage AS u
        SELECT split_part(ltrim(a.queue, '/'), '/', 1), v_sign * sum(120 + 2 * octet_length(a.queue)), 1::bigint << 62
        FROM affected a GROUP BY 1
        ON CONFLICT (prefix) DO UPDATE SET bytes = u.bytes + excluded.bytes;
    END IF;
    DELETE FROM raftq.history_usage WHERE bytes <= 0;
    RETURN NULL;
END $$;
CREATE TRIGGER count_inserted AFTER INSERT ON raftq.history REFERENCING NEW TABLE AS affected
    EXECUTE FUNCTION raftq.count_history_bytes();
CREATE TRIGGER count_deleted AFTER DELETE ON raftq.history REFERENCING OLD TABLE AS affected
    EXECUTE FUNCTION raftq.count_history_bytes();
CREATE TRIGGER count_inserted AFTER INSERT ON raftq.history_stats REFERENCING NEW TABLE AS affected
    EXECUTE FUNCTION raftq.count_history_bytes();
CREATE TRIGGER count_deleted AFTER DELETE ON raftq.history_stats REFERENCING OLD TABLE AS affected
    EXECUTE FUNCTION raftq.count_history_bytes();
CREATE TRIGGER count_truncated AFTER TRUNCATE ON raftq.history EXECUTE FUNCTION raftq.count_history_bytes();
