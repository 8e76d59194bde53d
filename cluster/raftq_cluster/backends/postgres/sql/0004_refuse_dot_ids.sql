-- A new task cannot have the id "." or "..". The rest is unchanged.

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
