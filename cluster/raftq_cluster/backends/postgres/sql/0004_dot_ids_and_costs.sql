-- A new task cannot have the id "." or "..". Two new functions insert a task with a cost.

-- Raises an error unless a name has the form that the API requires. NULL passes.
CREATE OR REPLACE FUNCTION raftq.check_name(what text, name text, max_bytes integer)
RETURNS void LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    -- The second pattern has Unicode's separators, format characters and private use area.
    IF octet_length(name) NOT BETWEEN 1 AND max_bytes OR name ~ E'[\\u0001-\\u0020\\u007f-\\u00a0]'
        OR name ~
        E'[\\u00ad\\u061c\\u1680\\u180e\\u2000-\\u200f\\u2028-\\u202f\\u205f-\\u206f\\u3000\\ue000-\\uf8ff\\ufeff]'
    THEN
        RAISE EXCEPTION 'raftq: % has 1 to % bytes, and no space or control character', what, max_bytes
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF what = 'an id' AND name IN ('.', '..') THEN
        RAISE EXCEPTION 'raftq: an id cannot be . or .., which URL parsers remove'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
END $$;

-- Raises an error for a cost that a node would reject after the commit. NULL passes.
CREATE FUNCTION raftq.check_cost(cost jsonb) RETURNS void LANGUAGE plpgsql STABLE AS $$
DECLARE
    v_is_valid boolean := jsonb_typeof(cost) = 'object';
BEGIN
    IF v_is_valid THEN
        SELECT count(*) <= 4 AND bool_and(c.key ~ '^[a-z][a-z0-9_]{0,31}$' AND c.value::text ~ '^([0-9]{1,12}|10{12})$')
        INTO v_is_valid FROM jsonb_each(cost) c;
    END IF;
    IF NOT v_is_valid THEN
        RAISE EXCEPTION 'raftq: a cost has up to four units with integers from 0 to 10^12, such as {"tokens": 1200}'
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
    IF cost IS NOT NULL AND (SELECT l.format FROM raftq.log l ORDER BY l.index DESC LIMIT 1) < 3 THEN
        RAISE EXCEPTION 'raftq: costs are off until you run ''raftq cluster upgrade'''
            USING ERRCODE = 'invalid_parameter_value';
    END IF;
END $$;

-- Like "insert", with the estimate that each claim charges to budgets:
--
--     SELECT raftq.insert_with_cost('/shop/ask', '{"prompt": "Hello"}', '{"tokens": 1200}');
CREATE FUNCTION raftq.insert_with_cost(
    queue text, value json, cost json, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, wake boolean DEFAULT false, task_group text DEFAULT '',
    expires_ms bigint DEFAULT NULL, keep_ms bigint DEFAULT NULL, headers json DEFAULT NULL, task_key text DEFAULT '',
    kind text DEFAULT 'task', job_header json DEFAULT NULL, options_from text DEFAULT 'record'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM raftq.check_cost(cost::jsonb);
    RETURN raftq.add_to_inbox(
        jsonb_build_object(
            'queue', queue, 'id', id, 'at', at, 'priority', priority, 'attempt', attempt,
            'group', nullif(task_group, ''),
            'expires_ms', expires_ms, 'keep_ms', keep_ms, 'headers', headers, 'key', nullif(task_key, ''),
            'kind', nullif(kind, 'task'), 'options_from', nullif(options_from, 'record'), 'cost', cost),
        delay_ms, convert_to(value::text, 'UTF8'), value::text, job_header, wake);
END $$;

-- Like "insert_with_cost", but the value is a byte string.
CREATE FUNCTION raftq.insert_bytes_with_cost(
    queue text, value bytea, cost json, id text DEFAULT NULL, at bigint DEFAULT NULL, delay_ms bigint DEFAULT 0,
    priority integer DEFAULT 0, attempt integer DEFAULT 0, wake boolean DEFAULT false, task_group text DEFAULT '',
    expires_ms bigint DEFAULT NULL, keep_ms bigint DEFAULT NULL, headers json DEFAULT NULL, task_key text DEFAULT '',
    kind text DEFAULT 'task', job_header json DEFAULT NULL, options_from text DEFAULT 'record'
) RETURNS text LANGUAGE plpgsql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM raftq.check_cost(cost::jsonb);
    RETURN raftq.add_to_inbox(
        jsonb_build_object(
            'queue', queue, 'id', id, 'at', at, 'priority', priority, 'attempt', attempt,
            'group', nullif(task_group, ''),
            'expires_ms', expires_ms, 'keep_ms', keep_ms, 'headers', headers, 'key', nullif(task_key, ''),
            'kind', nullif(kind, 'task'), 'options_from', nullif(options_from, 'record'), 'cost', cost),
        delay_ms, value, NULL, job_header, wake);
END $$;
