"""The golden files of a released log format never change. If this test fails, restore them: see ``core/rules.py``."""

import hashlib

import pytest
from tests.support.state_machine.golden import VECTORS

RELEASED = {
    "format_1.txt": "85dd92329a118a237b59c294296df49443383c94d16d2af4a5d6e446de04bfc6",
    "format_1.zlib": "9b409375c24778733d825b0cbfbd1d66eee088b64b2f02c6b36674ae2c92be6c",
}


@pytest.mark.parametrize("name", RELEASED)
def test_released_format_matches_its_checksum(name: str) -> None:
    assert hashlib.sha256((VECTORS / name).read_bytes()).hexdigest() == RELEASED[name]
