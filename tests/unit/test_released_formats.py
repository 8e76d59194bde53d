"""The golden files of a release never change. If this test fails, restore them: see ``core/rules.py``."""

import hashlib

import pytest
from tests.support.state_machine.golden import VECTORS

RELEASED = {
    "format_1.txt": "85dd92329a118a237b59c294296df49443383c94d16d2af4a5d6e446de04bfc6",
    "format_1.zlib": "9b409375c24778733d825b0cbfbd1d66eee088b64b2f02c6b36674ae2c92be6c",
    "stored/0.1.0/directory.tar.xz": "a1b65b7ef019bcdc6fd90cbccc458e56b343e4568f841a85700371679e78ad43",
    "stored/0.1.0/export.xz": "2d90083bee68464593fd0514e9f19325bb113053b5063d711a5e8d10712281df",
    "stored/0.1.0/postgres.json": "26a4850b162f1b3d48d8b85f88c700279278c023ea7a83ac30b1bc2651f16b1b",
    "stored/0.1.0/postgres.sql.xz": "e55195c9e12ce4995862faa30a317293485001b545b1a4e8f6e2051469ff4c9b",
    "stored/0.1.0/raft.json": "3527dfebe24a324413708605f2f63f6d0a6039045c1e74d9d43b60e798366f1a",
}


@pytest.mark.parametrize("name", RELEASED)
def test_released_format_matches_its_checksum(name: str) -> None:
    assert hashlib.sha256((VECTORS / name).read_bytes()).hexdigest() == RELEASED[name]
