"""A frozen migration never changes, because a database that has applied it will not run it again.

If this test fails, restore the file, and put the change in a new one: see ``.github/CONTRIBUTING.md``.
"""

import hashlib
import re

from raftq_cluster.backends.postgres.schema import migrations

# The checksum of each migration, by its number.
FROZEN = {
    # In 0.1.0, this migration formatted the random cluster id with MD5. Both versions create the same schema.
    1: "6fc2dfa97812b3f5aec71cd4ac27a7ba3ae6ff4dc6dcdbbd609487f19171714b",
    2: "56d61377133126a878fa8b37e57b1f2bb570748d14939fe701c6014ab655274e",
    3: "4395698441687873268f36e0271d246eb7998ce5c619d8a2dc8de6634b6b3a3b",
    4: "6c559fa82ce55cfaddc5398f6e4ee43a6fed5717cb12d0058c5890df9a0d8be3",
}


def checksum(sql: str) -> str:
    """Return the SHA-256 of SQL statements, ignoring comments and layout."""
    words = re.sub(r"--( .*)?$", "", sql, flags=re.MULTILINE).split()
    return hashlib.sha256(" ".join(words).encode()).hexdigest()


def test_migrations_match_their_frozen_checksums() -> None:
    checksums = {migration.version: checksum(migration.sql) for migration in migrations("raftq")}
    assert checksums == FROZEN


def test_migrations_do_not_call_md5() -> None:
    """A server in FIPS mode refuses that function: https://github.com/ory/hydra/issues/4038."""
    assert not [it.name for it in migrations("raftq") if "md5" in it.sql.lower()]
