"""The shards file: which shard owns a name, and the errors for an invalid file."""

import pytest
from tests.support.in_process.shard_pair import SECRET, file_text, shard_file

from raftq_cluster.config import StartError
from raftq_cluster.core.tables.store.prefixes import GONE, OWNED, PrefixRow
from raftq_cluster.shards.owners import Owners
from raftq_cluster.shards.shard_file import MAX_FILE_BYTES

TEXT = file_text({"main": "", "mail": "mail, sms"})


def test_shard_file_assigns_owner_by_first_prefix(tmp_path):
    file = shard_file(tmp_path, "main", TEXT)
    owners = {
        name: Owners(file, tuple).of(name)
        for name in ("/mail/out/err", "mail", "/sms", "/mailing", "x")
    }
    assert owners == {
        "/mail/out/err": "mail",
        "mail": "mail",
        "/sms": "mail",
        "/mailing": "main",
        "x": "main",
    }


@pytest.mark.parametrize(
    ("pattern", "shards"),
    [
        ("/mail/*", {"mail"}),
        ("/mail*", {"mail", "main"}),
        ("/m*", {"mail", "main"}),
        ("*", {"mail", "main"}),
        ("/shop/*", {"main"}),
        ("/shop", {"main"}),
    ],
)
def test_matching_returns_every_shard_that_pattern_can_reach(tmp_path, pattern, shards):
    assert Owners(shard_file(tmp_path, "main", TEXT), tuple).matching([pattern]) == shards


def test_owners_prefers_the_latest_move_to_the_file(tmp_path):
    owners = Owners(
        shard_file(tmp_path, "main", TEXT + '[new]\nnodes = ["h:1"]\nprefixes = []\n'), tuple
    )
    assert owners.described() == {"main": "all others", "mail": "mail, sms", "new": "none"}
    owners.report("new", [PrefixRow("sms", 4, OWNED, "new")])
    owners.report("mail", [PrefixRow("sms", 2, GONE, "main")])
    assert (owners.of("/sms/out"), owners.matching(["/sms/*"])) == ("new", {"new"})


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (TEXT.replace(SECRET, "short"), "secret of at least 16 characters"),
        (TEXT + "#" * MAX_FILE_BYTES, "is larger than 1048576 bytes"),
        (TEXT.replace("[main]", "[other]"), "there is no shard 'main'"),
        (TEXT.replace("'sms'", "'a/b'"), "'a/b' is not the first segment of a name"),
        (TEXT + '[more]\nnodes = ["h:1"]\n', "exactly one shard must have no prefixes"),
        (
            TEXT + '[more]\nnodes = ["h:1"]\nprefixes = ["sms"]\n',
            "several shards have the prefix sms",
        ),
        (
            TEXT + '[more]\nnodes = ["h"]\nprefixes = ["x"]\n',
            "'h', of the shard more, is not HOST:",
        ),
        (TEXT.replace("mail:1", "mail:65536"), "'mail:65536', of the shard mail, is not HOST:"),
        (TEXT + '[more]\nnodes = []\nprefixes = ["x"]\n', "the shard more has no nodes"),
        (TEXT + "prefix = 1\n", "unknown field `prefix`"),
        ("[main", "main.toml: "),
    ],
)
def test_shard_file_rejects_invalid_content_with_reason(tmp_path, text, why):
    with pytest.raises(StartError, match=why):
        shard_file(tmp_path, "main", text)


def test_shard_file_rejects_file_readable_by_others(tmp_path):
    file = shard_file(tmp_path, "main", TEXT)
    (tmp_path / "main.toml").chmod(0o644)
    file.refresh()
    assert "chmod 600" in file.failure
    assert Owners(file, tuple).of("/mail") == "mail"


def test_shard_file_refresh_loads_changes(tmp_path):
    file = shard_file(tmp_path, "main", TEXT)
    assert Owners(file, tuple).of("/shop") == "main"
    (tmp_path / "main.toml").write_text(TEXT.replace("'sms'", "'sms', 'shop'"))
    file.refresh()
    assert (Owners(file, tuple).of("/shop"), file.failure) == ("mail", "")
