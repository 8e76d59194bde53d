"""The golden files of a release never change. If this test fails, restore them: see ``core/rules.py``."""

import hashlib

import pytest
from tests.support.state_machine.golden import VECTORS

RELEASED = {
    "format_1.txt": "85dd92329a118a237b59c294296df49443383c94d16d2af4a5d6e446de04bfc6",
    "format_1.zlib": "9b409375c24778733d825b0cbfbd1d66eee088b64b2f02c6b36674ae2c92be6c",
    "stored/0.1.0/directory.tar.xz": "d6516bf5441778d2698e58dd62f1c90dddd75ff9d08f861a5b9bfed0971eb855",
    "stored/0.1.0/export.xz": "c45f06336a61db14aea83a0403e74659e9323fa6faa07c813bf5b916b5e27780",
    "stored/0.1.0/postgres.json": "a3ed12be8a6ec2def04134c6c0580c348dd6a8eae4c5c760330c55d251ef66e2",
    "stored/0.1.0/postgres.sql.xz": "c24b0ce9e694683897155916666aa5febcf353d920d87355c987001b39cea94e",
    "stored/0.1.0/raft.json": "6b7516e6c5e5fe05f9d499482c3462d1cd7190827f91fd70ce84487c2960e498",
}


@pytest.mark.parametrize("name", RELEASED)
def test_released_format_matches_its_checksum(name: str) -> None:
    assert hashlib.sha256((VECTORS / name).read_bytes()).hexdigest() == RELEASED[name]
