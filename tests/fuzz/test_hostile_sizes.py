"""Large and hostile inputs: parsers read or refuse them, with memory linear in their length.

``scripts/bench parsers`` measures the time. It cannot be counted here, because most of it is spent in C.
"""

import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import pytest

from tests.fuzz.hostile_inputs import (
    READERS,
    REFUSALS,
    SIZE,
)

# A decoded list of tiny items takes about 50 times its encoded size.
MAX_BYTES_PER_BYTE: Final = 120


CASES: Final = [
    pytest.param(read, data, id=f"{read.__name__.strip('_')} {name}")
    for read, inputs in READERS
    for name, data in inputs.items()
]


@pytest.mark.parametrize(("read", "data"), CASES)
def test_parser_reads_or_refuses_large_hostile_input(
    read: Callable[[bytes], Any], data: bytes
) -> None:
    with suppress(*REFUSALS):
        read(data)


@pytest.mark.parametrize(("read", "data"), CASES)
def test_parser_memory_is_linear_on_large_hostile_input(
    read: Callable[[bytes], Any], data: bytes
) -> None:
    part = data[: SIZE // 8]
    tracemalloc.start()
    try:
        with suppress(*REFUSALS):
            read(part)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < MAX_BYTES_PER_BYTE * len(part) + SIZE
