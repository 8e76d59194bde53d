"""The node and the ``raftq`` command read sizes alike."""

import click
import pytest

from raftq.cli.option_types import SIZE


@pytest.mark.parametrize(
    ("text", "size"), [("500000000", 500_000_000), ("2GiB", 2**31), ("4 KiB", 4_096)]
)
def test_size_is_bytes_or_has_a_unit(text, size):
    assert SIZE.convert(text, None, None) == size


@pytest.mark.parametrize("text", ["", "MiB", "-1", "1.5GiB", "500MB", "1" * 30])
def test_size_refuses_other_text(text):
    with pytest.raises(click.BadParameter, match="not a size"):
        SIZE.convert(text, None, None)
