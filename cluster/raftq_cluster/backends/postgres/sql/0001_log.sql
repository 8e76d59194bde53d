-- The database keeps the log, and each node applies it to its own state machine.
-- "raftq." stands for the name of the schema, which can be another one.

CREATE TABLE raftq.schema_version (  -- one row for each migration that was applied
    version integer PRIMARY KEY,
    applied_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE raftq.store (
    cluster_id text PRIMARY KEY
);
INSERT INTO raftq.store VALUES (md5(gen_random_uuid()::text));

-- The entries, without a gap. The oldest are deleted once a snapshot has what they did.
CREATE TABLE raftq.log (
    index bigint PRIMARY KEY,
    at bigint NOT NULL,                 -- ms since the epoch, by the clock of the database: one that is ahead would end all leases
    timeline bigint NOT NULL,           -- of the server: each promotion begins a new one
    server bigint NOT NULL,             -- its system identifier: another server numbers its transactions anew
    kind smallint NOT NULL,             -- what "entry" is: 0 operations of a node, 1 tasks from the inbox, 2 nothing: a promotion,
                                        -- 4 nothing: "format" was raised
    format smallint NOT NULL,           -- by which "entry" is written and applied
    holds_inbox boolean NOT NULL,       -- an import is unfinished, so that tasks stay in the inbox
    id uuid NOT NULL,                   -- random
    taken pg_snapshot NOT NULL,         -- the transactions whose tasks have left the inbox by now
    entry bytea NOT NULL
);
ALTER TABLE raftq.log ALTER entry SET STORAGE EXTERNAL;  -- compressing costs more than it saves

-- The state as of one entry, in parts. A node begins with it, and applies the entries that follow.
CREATE TABLE raftq.snapshot (
    index bigint NOT NULL,
    part integer NOT NULL,
    id uuid NOT NULL,                   -- of the entry
    format smallint NOT NULL,
    records bytea NOT NULL,
    PRIMARY KEY (index, part)
);

-- Tasks that programs insert in their own transactions. They stay here until the next snapshot; "log.taken" tells which of
-- them are in the log. So each is read once, although no transaction is waited for and no row is updated.
CREATE TABLE raftq.inbox (
    xid xid8 NOT NULL DEFAULT pg_current_xact_id(),
    at timestamptz NOT NULL DEFAULT clock_timestamp(),
    id text COLLATE "C" NOT NULL,
    server bigint NOT NULL,
    task bytea NOT NULL,                -- see insert_bytes
    PRIMARY KEY (xid, at, id)
);

-- The nodes that run, as of some seconds ago. After a crash of the server the table is empty, until they write their rows again.
CREATE UNLOGGED TABLE raftq.member (
    session uuid PRIMARY KEY,
    name text NOT NULL,
    http text NOT NULL,
    text text NOT NULL,
    version text NOT NULL,
    applied bigint NOT NULL,            -- log index
    reads_format smallint NOT NULL,     -- the newest log format that it knows
    workers bytea NOT NULL,             -- that ask it for tasks, as MessagePack
    warnings text[] NOT NULL,           -- its problems, which the other nodes report too
    seen_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    started_at timestamptz NOT NULL DEFAULT clock_timestamp()
) WITH (fillfactor = 50);

-- Hosted servers may refuse to tell either of these. Then it is always 0.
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

-- Tasks that were committed since. No row is read twice, so rows that vacuum cannot remove yet cost nothing.
CREATE FUNCTION raftq.pending_tasks(taken pg_snapshot) RETURNS SETOF raftq.inbox LANGUAGE sql STABLE AS $$
    SELECT i.* FROM raftq.inbox i WHERE i.xid >= pg_snapshot_xmax(taken)
    UNION ALL
    SELECT i.* FROM pg_snapshot_xip(taken) AS was_open (xid) JOIN raftq.inbox i ON i.xid = was_open.xid
$$;

-- Raises an error unless what a node has applied last is in this log.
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

-- Gives the timeline. Raises an error if a node has seen a newer one: this is an old primary that came back.
CREATE FUNCTION raftq.check_timeline(seen bigint) RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    found bigint := CASE WHEN seen = 0 THEN raftq.timeline()  -- a node that has seen one need not be careful
        ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint END;
BEGIN
    IF found < seen THEN
        RAISE EXCEPTION 'another server has taken over from this one' USING ERRCODE = 'RQ005';
    END IF;
    RETURN found;
END $$;

-- The next entries: up to 500, and some 16 MiB.
CREATE FUNCTION raftq.entries(after bigint)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE sql STABLE AS $$
    SELECT l.index, l.id, l.at, l.timeline, l.kind, l.format, l.entry
    FROM (
        SELECT n.*, sum(octet_length(n.entry)) OVER (ORDER BY n.index) - octet_length(n.entry) AS bytes_before
        FROM raftq.log n WHERE n.index > after ORDER BY n.index LIMIT 500) l
    WHERE l.bytes_before < 16777216 ORDER BY l.index
$$;

-- What follows the last entry that a node has applied. Before it comes a row of kind 3 if the inbox has tasks for the log.
-- Here and below, a plan made while the tables were small would read all of the log for ever, if it did not use the index.
CREATE FUNCTION raftq.read(after bigint, after_id uuid, seen_timeline bigint)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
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

-- Gives the next index to an entry, unless it has one, and returns what follows the last entry that the node has applied.
-- Before the entry come the tasks that programs have committed since the last one. The lock is held until the commit is
-- through, so it needs the isolation level READ COMMITTED: each statement behind the lock sees all that was logged.
CREATE FUNCTION raftq.append(
    after bigint, after_id uuid, seen_timeline bigint,
    reads_format integer, holds boolean,     -- of the node: the newest format that it knows; whether an import is unfinished
    is_first boolean,                        -- call over this connection: it may lead to another server
    new_id uuid, new_entry bytea, test_ms bigint
)
RETURNS TABLE (index bigint, id uuid, at bigint, timeline bigint, kind smallint, format smallint, entry bytea)
LANGUAGE plpgsql VOLATILE SET enable_seqscan = off AS $$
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
            -- The process that has committed the entry may have ended while it waited for a standby. A transaction waits for the
            -- standbys, and for all before it, only if it writes something.
            PERFORM pg_logical_emit_message(true, 'raftq', '');
        END IF;
        -- A node that is far behind must not read with the lock in its hands.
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
    ELSIF is_first AND last.server <> raftq.server() THEN  -- the tables were copied: this server numbers transactions anew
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
        -- A quick look, which also finds some rows that are in the log already. It is of the same moment as the snapshot.
        SELECT EXISTS (SELECT FROM raftq.inbox i WHERE i.xid >= pg_snapshot_xmin(last.taken)), pg_current_snapshot()
            INTO v_may_have_tasks, v_now;
        IF v_may_have_tasks THEN  -- some 4 MB an entry, or 1,000 tasks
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

-- Lets the log go on in a newer format.
CREATE FUNCTION raftq.raise_format(new_format integer) RETURNS void LANGUAGE sql VOLATILE AS $$
    SELECT pg_advisory_xact_lock(hashtextextended('raftq.log', 0));
    INSERT INTO raftq.log
        SELECT l.index + 1, l.at, l.timeline, l.server, 4, new_format, l.holds_inbox, gen_random_uuid(), l.taken, ''
        FROM (SELECT * FROM raftq.log ORDER BY index DESC LIMIT 1) l WHERE l.format < new_format;
$$;

-- Deletes what a new snapshot makes superfluous. The last entries before it stay, for nodes that are a little late.
CREATE FUNCTION raftq.compact(snapshot_index bigint, entries_kept bigint) RETURNS void LANGUAGE sql VOLATILE AS $$
    DELETE FROM raftq.inbox i USING raftq.log l
        WHERE l.index = snapshot_index AND i.server = l.server AND i.xid < pg_snapshot_xmin(l.taken);
    DELETE FROM raftq.log l WHERE l.index < snapshot_index - entries_kept;
$$;

-- Inserts a task in the caller's own transaction:
--
--     SELECT raftq.insert('/mail/out', '{"to": "ada@example.org"}');
--
-- The task exists exactly if that transaction commits, and if there is no task with its id by then. Nodes look for such tasks
-- once a second. With wake => true they are told at the commit; but PostgreSQL lets only one transaction with a notification
-- commit at a time, so leave that to programs that insert seldom. The caller needs the right to use the schema, and no right on
-- its tables.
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
    -- Half of a surrogate pair: the type json lets it pass, and clients cannot read it. jsonb finds it, but takes no \u0000.
    IF insert_bytes.kind = 0 AND strpos(lower(convert_from(insert_bytes.value, 'UTF8')), v_backslash || 'ud') > 0 THEN
        BEGIN
            PERFORM replace(convert_from(insert_bytes.value, 'UTF8'), v_backslash || 'u0000', v_backslash || 'u0001')::jsonb;
        EXCEPTION WHEN invalid_text_representation THEN
            RAISE EXCEPTION 'raftq: a text in the value has half of a surrogate pair' USING ERRCODE = '22023';
        END;
    END IF;
    -- Nodes apply the task unchecked. So NULL becomes the default, and the time is cut to 2^53 - 1, which a backup can hold.
    v_head := convert_to(json_build_array(
        insert_bytes.queue, v_id, least(greatest(coalesce(insert_bytes.at, v_now + insert_bytes.delay_ms), v_now), 9007199254740991),
        coalesce(insert_bytes.kind, 1), coalesce(insert_bytes.attempt, 0), coalesce(insert_bytes.priority, 0),
        insert_bytes.id IS NULL, coalesce(insert_bytes.task_group, ''))::text, 'UTF8');
    -- The length of the head and that of the value, in 4 bytes each, and both.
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
