-- No role may write the header field "owed", which says which subscribers get a message. The rest is unchanged.

-- Returns whether a role has the permission "change" on a queue. Raises an error if it may not insert the task there.
CREATE OR REPLACE FUNCTION raftq.authorize(caller name, queue text, job_header jsonb)
RETURNS boolean LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_may_change boolean;
BEGIN
    IF job_header ? 'owed' THEN
        RAISE EXCEPTION 'raftq: only nodes write the field owed of a job_header'
            USING ERRCODE = 'insufficient_privilege';
    END IF;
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
