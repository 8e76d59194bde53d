"""The golden files of a release never change. If this test fails, restore them: see ``core/rules.py``."""

import hashlib

import pytest
from tests.support.state_machine.golden import VECTORS

RELEASED = {
    "format_1.txt": "85dd92329a118a237b59c294296df49443383c94d16d2af4a5d6e446de04bfc6",
    "format_1.zlib": "9b409375c24778733d825b0cbfbd1d66eee088b64b2f02c6b36674ae2c92be6c",
    "format_2.zlib": "186b246ca9e66547619e81cb238c476a1baf41229b86cc1702796e09a3e66d5e",
    "stored/0.1.0/directory.tar.xz": "d6516bf5441778d2698e58dd62f1c90dddd75ff9d08f861a5b9bfed0971eb855",
    "stored/0.1.0/export.xz": "c45f06336a61db14aea83a0403e74659e9323fa6faa07c813bf5b916b5e27780",
    "stored/0.1.0/postgres.json": "a3ed12be8a6ec2def04134c6c0580c348dd6a8eae4c5c760330c55d251ef66e2",
    "stored/0.1.0/postgres.sql.xz": "c24b0ce9e694683897155916666aa5febcf353d920d87355c987001b39cea94e",
    "stored/0.1.0/raft.json": "6b7516e6c5e5fe05f9d499482c3462d1cd7190827f91fd70ce84487c2960e498",
    "stored/0.2.0/directory.tar.xz": "25fa6becc26fe9a5c93ba414d872af59fdd5acac9c3819fbf895360c41c1ad4e",
    "stored/0.2.0/export.xz": "81d227edb84ed94a1de5e805eb7e7d8e2fc099a9c5008bd175c3ffd30815fb60",
    "stored/0.2.0/postgres.json": "54c4629c181d6c496ba63195503b70c30f879947443eeb1bad0fa2d5fc76dbc2",
    "stored/0.2.0/postgres.sql.xz": "1e17f58485e4f4f70f533eb9f6c0a58d36e8e481097167df6dfe9777aada999b",
    "stored/0.2.0/raft.json": "1a4ab7d0a700e9367979583674c0965d3f574a6a816ef0c7ecffd2f6d4eeb484",
}


@pytest.mark.parametrize("name", RELEASED)
def test_released_format_matches_its_checksum(name: str) -> None:
    assert hashlib.sha256((VECTORS / name).read_bytes()).hexdigest() == RELEASED[name]
