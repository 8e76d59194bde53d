"""SQL that measures the schema ``raftq``, in bytes."""

from typing import Final

# The entries that a starting node must replay.
LOG_AFTER_SNAPSHOT: Final = """
SELECT coalesce(sum(octet_length(entry)), 0) FROM raftq.log
WHERE index > (SELECT coalesce(max(index), 0) FROM raftq.snapshot)
"""
# The name of each table, and the size of its files. That includes its indexes, and the space of deleted rows.
TABLE_BYTES: Final = """
SELECT relname, pg_total_relation_size(relid) FROM pg_stat_user_tables WHERE schemaname = 'raftq'
"""
