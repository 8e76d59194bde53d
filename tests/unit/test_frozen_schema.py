"""A frozen migration never changes, because a database that has applied it will not run it again.

If this test fails, restore the file, and put the change in a new one: see ``.github/CONTRIBUTING.md``.
"""

import hashlib
import re

from raftq_cluster.backends.postgres.schema import migrations

# The checksum of each migration, by its number.
FROZEN = {
    1: "515f12491a1d40852041251af9dd1394c219c858da4cdae234aaacee38e4b674",
    2: "56d61377133126a878fa8b37e57b1f2bb570748d14939fe701c6014ab655274e",
}


def checksum(sql: str) -> str:
    """Return the SHA-256 of SQL statements, ignoring comments and layout."""
    words = re.sub(r"--( .*)?$", "", sql, flags=re.MULTILINE).split()
    return hashlib.sha256(" ".join(words).encode()).hexdigest()


def test_migrations_match_their_frozen_checksums() -> None:
    checksums = {migration.version: checksum(migration.sql) for migration in migrations("raftq")}
    assert checksums == FROZEN
