-- The database keeps the log, and each node applies it to its own state machine.
-- "raftq." stands for the name of the schema, which is configurable.

CREATE TABLE raftq.schema_version (  -- one row for each migration that was applied
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE raftq.store (
    cluster_id text PRIMARY KEY
);
INSERT INTO raftq.store VALUES (md5(gen_random_uuid()::text));

-- The entries, without gaps. The oldest are deleted once a snapshot covers them.
CREATE TABLE raftq.log (
    index bigint PRIMARY KEY,
    at bigint NOT NULL,                 -- ms since the epoch, by the database's clock: a fast node clock would expire all leases
    timeline bigint NOT NULL,           -- of the server: each promotion begins a new one
    server bigint NOT NULL,             -- its system identifier: transaction ids are valid only on that server
    kind smallint NOT NULL,             -- what "entry" is: 0 operations of a node, 1 tasks from the inbox, 2 nothing: a promotion,
                                        -- 4 nothing: "format" was raised
    format smallint NOT NULL,           -- the log format of "entry"
    holds_inbox boolean NOT NULL,       -- an import is unfinished, so that tasks stay in the inbox
    id uuid NOT NULL,                   -- random
    taken pg_snapshot NOT NULL,         -- the transactions whose tasks have left the inbox by now
    entry bytea NOT NULL
);
ALTER TABLE raftq.log ALTER entry SET STORAGE EXTERNAL;  -- compressing costs more than it saves

-- The state as of one entry, in parts. A node loads it, and applies the entries that follow.
CREATE TABLE raftq.snapshot (
    index bigint NOT NULL,
    part integer NOT NULL,
    id uuid NOT NULL,                   -- of the entry
    format smallint NOT NULL,
    records bytea NOT NULL,
    PRIMARY KEY (index, part)
);

-- Tasks that applications insert in their own transactions. They stay here until the next snapshot; "log.taken" says
-- which of them are in the log. So each is read once, without waiting for a transaction or updating a row.
CREATE TABLE raftq.inbox (
    xid xid8 NOT NULL DEFAULT pg_current_xact_id(),
    at timestamptz NOT NULL DEFAULT clock_timestamp(),
    id text COLLATE "C" NOT NULL,
    server bigint NOT NULL,
    task bytea NOT NULL,                -- see insert_bytes
    PRIMARY KEY (xid, at, id)
);

-- The running nodes, as of their last heartbeat. After a server crash the table is empty until the next heartbeats.
CREATE UNLOGGED TABLE raftq.member (
    session uuid PRIMARY KEY,
    name text NOT NULL,
    http text NOT NULL,
    text text NOT NULL,
    version text NOT NULL,
    applied bigint NOT NULL,            -- log index
    reads_format smallint NOT NULL,     -- the newest log format that it knows
    workers bytea NOT NULL,             -- its workers, as MessagePack
    warnings text[] NOT NULL,           -- its problems, which the other nodes report too
    seen_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    started_at timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (fillfactor = 50);

-- Managed servers may deny access to either value. It is then always 0.
CREATE FUNCTION raftq.timeline() RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint;
EXCEPTION WHEN OTHERS THEN
    RETURN 0;
END $$;

CREATE FUNCTION raftq.server() RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN (SELECT system_identifier FROM pg_control_system());
EXCEPTION WHEN OTHERS THEN
    RETURN 0;
END $$;

-- Tasks committed after "taken". No row is read twice, so rows that vacuum cannot remove yet cost nothing.
CREATE FUNCTION raftq.pending_tasks(taken pg_snapshot) RETURNS SETOF raftq.inbox LANGUAGE sql STABLE AS $$
    SELECT i.* FROM raftq.inbox i WHERE i.xid >= pg_snapshot_xmax(taken)
    UNION ALL
    SELECT i.* FROM pg_snapshot_xip(taken) AS was_open (xid) JOIN raftq.inbox i ON i.xid = was_open.xid
$$;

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

-- Returns the timeline. Raises an error if a node has seen a newer one: this is an old primary that came back.
CREATE FUNCTION raftq.check_timeline(seen bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    found bigint := CASE WHEN seen = 0 THEN raftq.timeline()  -- otherwise access is known to be allowed
        ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint END;
BEGIN
    IF found < seen THEN
        RAISE EXCEPTION 'another server has taken over from this one' USING ERRCODE = 'RQ005';
    END IF;
    RETURN found;
END $$;

-- The next entries: up to 500, and about 16 MiB.
CREATE FUNCTION raftq.entries(after bigint)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE sql STABLE AS $$
    SELECT l.index, l.id, l.at, l.timeline, l.kind, l.format, l.entry
    FROM (
        SELECT n.*, sum(octet_length(n.entry)) OVER (ORDER BY n.index) - octet_length(n.entry) AS bytes_before
        FROM raftq.log n WHERE n.index > after ORDER BY n.index LIMIT 500) l
    WHERE l.bytes_before < 16777216 ORDER BY l.index
$$;

-- Returns the entries after a node's last applied entry, preceded by a row of kind 3 if the inbox has new tasks.
-- Here and in "append", sequential scans are disabled: a plan cached while the log was small would keep scanning it.
-- That inflates the cost of plans that still need one, so JIT is disabled too, or it would compile trivial queries.
CREATE FUNCTION raftq.read(after bigint, after_id uuid, seen_timeline bigint)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
#variable_conflict use_column
DECLARE
    last record;
BEGIN
    PERFORM raftq.check_timeline(seen_timeline);
    SELECT l.index, l.id, l.taken, l.holds_inbox INTO last FROM raftq.log l ORDER BY l.index DESC LIMIT 1;
    IF last.holds_inbox IS NOT TRUE
            AND EXISTS (SELECT FROM raftq.inbox i WHERE i.xid >= pg_snapshot_xmin(coalesce(last.taken, '1:1:')))
            AND EXISTS (SELECT FROM raftq.pending_tasks(coalesce(last.taken, '1:1:'))) THEN
        RETURN QUERY SELECT after, after_id, 0::bigint, 0::bigint, 3::smallint, 0::smallint, ''::bytea;
    END IF;
    IF (last.index, last.id) IS DISTINCT FROM (after, after_id) THEN
        PERFORM raftq.check_node(after, after_id);
        RETURN QUERY SELECT * FROM raftq.entries(after);
    END IF;
END $$;

-- Appends an entry unless the log has it, and returns the entries after the node's last applied entry. Tasks that
-- applications have committed meanwhile are appended first. The lock is held until the commit. This needs the isolation
-- level READ COMMITTED, so that each statement after the lock sees the whole log.
CREATE FUNCTION raftq.append(
    after bigint, after_id uuid, seen_timeline bigint,
    reads_format integer, holds boolean,     -- of the node: the newest format that it knows; whether an import is unfinished
    is_first boolean,                        -- the first call on this connection, which may be to another server
    new_id uuid, new_entry bytea, test_ms bigint
)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off SET jit = off AS $$
#variable_conflict use_column
DECLARE
    last raftq.log;
    v_timeline bigint;
    v_now pg_snapshot;
    v_may_have_tasks boolean;
    v_is_known boolean;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('raftq.log', 0));
    v_timeline := raftq.check_timeline(seen_timeline);
    SELECT l.* INTO last FROM raftq.log l ORDER BY l.index DESC LIMIT 1;
    IF (last.index, last.id) IS DISTINCT FROM (after, after_id) THEN
        PERFORM raftq.check_node(after, after_id);
        v_is_known := EXISTS (SELECT FROM raftq.log l WHERE l.index > after AND l.index <= after + 500 AND l.id = new_id);
        IF v_is_known THEN
            -- The process that committed the entry may have died while it waited for a standby. A transaction waits
            -- until the standbys have its WAL, and all earlier WAL, only if it writes something.
            PERFORM pg_logical_emit_message(true, 'raftq', '');
        END IF;
        -- A node that is far behind must not read while it holds the lock.
        IF v_is_known OR last.index > after + 500 THEN
            RETURN QUERY SELECT * FROM raftq.entries(after);
            RETURN;
        END IF;
    END IF;
    IF last.index IS NULL THEN
        last.index := after;
        last.timeline := v_timeline;
        last.server := raftq.server();
        last.format := reads_format;
        last.taken := '1:1:';
    ELSIF last.format > reads_format THEN
        RAISE EXCEPTION 'the log has format %, and this node knows up to %', last.format, reads_format USING ERRCODE = 'RQ004';
    ELSIF is_first AND last.server <> raftq.server() THEN  -- the tables were copied: their transaction ids are invalid here
        DELETE FROM raftq.inbox i WHERE i.server = last.server AND pg_visible_in_snapshot(i.xid, last.taken);
        UPDATE raftq.inbox i SET xid = '1', server = raftq.server() WHERE i.server = last.server;
        last.server := raftq.server();
        last.taken := '1:1:';
    END IF;
    last.at := coalesce(test_ms, floor(extract(epoch FROM clock_timestamp()) * 1000));
    IF holds OR last.index = after THEN  -- a node that is behind may not know yet that an import has begun
        last.holds_inbox := holds;
    END IF;
    IF last.timeline <> v_timeline THEN
        last.timeline := v_timeline;
        last.index := last.index + 1;
        last.kind := 2;
        last.id := gen_random_uuid();
        last.entry := '';
        INSERT INTO raftq.log SELECT last.*;
    END IF;
    IF NOT last.holds_inbox THEN
        -- A cheap check, which can also match rows that are already logged. It uses the snapshot that it returns.
        SELECT EXISTS (SELECT FROM raftq.inbox i WHERE i.xid >= pg_snapshot_xmin(last.taken)), pg_current_snapshot()
            INTO v_may_have_tasks, v_now;
        IF v_may_have_tasks THEN  -- about 4 MB per entry, or 1,000 tasks
            INSERT INTO raftq.log
            SELECT last.index + row_number() OVER (ORDER BY p.part), last.at, last.timeline, last.server, 1, last.format, false,
                gen_random_uuid(), pg_current_snapshot(), p.tasks
            FROM (
                SELECT n.part, string_agg(n.task, '' ORDER BY n.at, n.id) AS tasks
                FROM (
                    SELECT i.*, (sum(octet_length(i.task) + 4000) OVER (ORDER BY i.at, i.id) - octet_length(i.task) - 4000) / 4000000 AS part
                    FROM raftq.pending_tasks(last.taken) i) n
                GROUP BY n.part) p;
            SELECT l.* INTO last FROM raftq.log l ORDER BY l.index DESC LIMIT 1;
        ELSE
            last.taken := v_now;
        END IF;
    END IF;
    last.index := last.index + 1;
    INSERT INTO raftq.log VALUES (last.index, last.at, last.timeline, last.server, 0, last.format, last.holds_inbox,
        new_id, last.taken, new_entry);
    IF last.index = after + 1 THEN
        RETURN QUERY SELECT last.index, new_id, last.at, last.timeline, 0::smallint, last.format, ''::bytea;
    ELSE
        RETURN QUERY SELECT * FROM raftq.entries(after);
    END IF;
END $$;

-- Switches the log to a newer format.
CREATE FUNCTION raftq.raise_format(new_format integer) RETURNS void LANGUAGE sql VOLATILE AS $$
    SELECT pg_advisory_xact_lock(hashtextextended('raftq.log', 0));
    INSERT INTO raftq.log
        SELECT l.index + 1, l.at, l.timeline, l.server, 4, new_format, l.holds_inbox, gen_random_uuid(), l.taken, ''
        FROM (SELECT * FROM raftq.log ORDER BY index DESC LIMIT 1) l WHERE l.format < new_format;
$$;

-- Deletes what a new snapshot covers, but keeps the last entries before it for nodes that lag slightly.
CREATE FUNCTION raftq.compact(snapshot_index bigint, entries_kept bigint) RETURNS void LANGUAGE sql VOLATILE AS $$
    DELETE FROM raftq.inbox i USING raftq.log l
        WHERE l.index = snapshot_index AND i.server = l.server AND i.xid < pg_snapshot_xmin(l.taken);
    DELETE FROM raftq.log l WHERE l.index < snapshot_index - entries_kept;
$$;

-- Inserts a task in the caller's own transaction:
--
--     SELECT raftq.insert('/mail/out', '{"to": "ada@example.org"}');
--
-- The task is created if and only if that transaction commits and no task has its id by then. Nodes poll for such tasks
-- once a second. With wake => true they are notified at the commit. PostgreSQL serializes commits that notify, so use
-- that only at low insert rates. The caller needs USAGE on the schema, and no privileges on its tables.
CREATE FUNCTION raftq.insert_bytes(
    queue text, value bytea, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, kind integer DEFAULT 1, wake boolean DEFAULT false,
    task_group text DEFAULT ''
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
    v_now bigint := floor(extract(epoch FROM clock_timestamp()) * 1000);
    v_id text := coalesce(insert_bytes.id, replace(gen_random_uuid()::text, '-', ''));
    v_head bytea;
    v_backslash constant text := chr(92);
BEGIN
    IF insert_bytes.queue IS NULL OR insert_bytes.queue !~ '^[^[:space:][:cntrl:]]+$'
            OR octet_length(insert_bytes.queue) > 256 THEN
        RAISE EXCEPTION 'raftq: a queue''s name has 1 to 256 bytes, and no space or control character'
            USING ERRCODE = '22023';
    END IF;
    IF v_id !~ '^[^[:space:][:cntrl:]]+$' OR octet_length(v_id) > 64 THEN
        RAISE EXCEPTION 'raftq: an id has 1 to 64 bytes, and no space or control character'
            USING ERRCODE = '22023';
    END IF;
    IF insert_bytes.task_group !~ '^[^[:space:][:cntrl:]]*$' OR octet_length(insert_bytes.task_group) > 64 THEN
        RAISE EXCEPTION 'raftq: the name of a group has up to 64 bytes, and no space or control character'
            USING ERRCODE = '22023';
    END IF;
    IF insert_bytes.value IS NULL OR octet_length(insert_bytes.value) > 16777216 THEN
        RAISE EXCEPTION 'raftq: a value has at most 16777216 bytes' USING ERRCODE = '22023';
    END IF;
    IF insert_bytes.kind NOT IN (0, 1) OR insert_bytes.delay_ms < 0 OR insert_bytes.attempt < 0
            OR (insert_bytes.at IS NOT NULL AND insert_bytes.delay_ms > 0) THEN
        RAISE EXCEPTION 'raftq: at most one of at and delay_ms may be given; delay_ms and attempt are 0 or more'
            USING ERRCODE = '22023';
    END IF;
    -- Lone surrogates: the type json accepts them, but clients cannot read them. jsonb detects them, but rejects
    -- \u0000.
    IF insert_bytes.kind = 0 AND strpos(lower(convert_from(insert_bytes.value, 'UTF8')), v_backslash || 'ud') > 0 THEN
        BEGIN
            PERFORM replace(convert_from(insert_bytes.value, 'UTF8'), v_backslash || 'u0000', v_backslash || 'u0001')::jsonb;
        EXCEPTION WHEN invalid_text_representation THEN
            RAISE EXCEPTION 'raftq: a text in the value has half of a surrogate pair' USING ERRCODE = '22023';
        END;
    END IF;
    -- Nodes apply the task unchecked. So NULL becomes the default, and the time is clamped to 2^53 - 1, which a backup
    -- can hold.
    v_head := convert_to(json_build_array(
        insert_bytes.queue, v_id, least(greatest(coalesce(insert_bytes.at, v_now + insert_bytes.delay_ms), v_now), 9007199254740991),
        coalesce(insert_bytes.kind, 1), coalesce(insert_bytes.attempt, 0), coalesce(insert_bytes.priority, 0),
        insert_bytes.id IS NULL, coalesce(insert_bytes.task_group, ''))::text, 'UTF8');
    -- The lengths of the head and of the value (4 bytes each), then the head and the value.
    INSERT INTO raftq.inbox (id, server, task)
        VALUES (v_id, raftq.server(), int4send(octet_length(v_head)) || int4send(octet_length(insert_bytes.value)) || v_head || insert_bytes.value)
        ON CONFLICT DO NOTHING;
    IF insert_bytes.wake THEN
        PERFORM pg_notify(split_part('raftq.', '.', 1) || '_log', '');
    END IF;
    RETURN v_id;
END $$;

-- The same with a JSON value.
CREATE FUNCTION raftq.insert(
    queue text, value json, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, wake boolean DEFAULT false, task_group text DEFAULT ''
) RETURNS text LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS $$
    SELECT raftq.insert_bytes(queue, convert_to(value::text, 'UTF8'), id, at, delay_ms, priority, attempt, 0, wake, task_group)
$$;
