"""Record the logs of the handlers' unit tests.

``frozen`` adds them to the golden file, because random episodes miss the rules that need a rare state, such as the lead
in a full store. The tests themselves would not freeze a rule, since they change with it.
"""

from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest

from raftq_cluster.codec.entries import decode_entry, encode_entry, encode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.machine import ApplyResult, Machine

TESTS: Final = Path(__file__).parents[1] / "unit" / "core" / "handlers"
MAX_ENTRIES: Final = 40
MAX_LOG_BYTES: Final = 2**19


def record_logs() -> list[list[bytes]]:
    """Run the tests. Return the encoded entries of each machine that began empty, if they are few."""
    logs = defaultdict[Machine, list[Any]](list)
    apply = Machine.apply

    def recording(machine: Machine, index: int, *entry: Any) -> ApplyResult:
        if len(logs[machine]) <= MAX_ENTRIES:
            logs[machine].append(entry[:3])
        return apply(machine, index, *entry)

    with mock.patch.object(Machine, "apply", recording):
        pytest.main([str(TESTS), "--quiet", "-m", "not slow and not hypothesis"])
    whole = [log for machine, log in logs.items() if len(log) == machine.index <= MAX_ENTRIES]
    encoded = set[tuple[bytes, ...]]()
    for log in whole:
        with suppress(CodecError):  # a test has built an operation that no node can read
            encoded.add(tuple(_encoded(*entry) for entry in log))
    return [list(log) for log in sorted(encoded) if sum(map(len, log)) <= MAX_LOG_BYTES]


def _encoded(now_ms: int, seed: int, segments: list[Any]) -> bytes:
    data = encode_entry(now_ms, seed, [*map(encode_segment, segments)])
    decode_entry(data)
    return data
