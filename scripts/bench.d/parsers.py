"""The CPU time of each parser for its slowest hostile input, of those in ``tests/fuzz/test_hostile_sizes.py``.

An input has up to 256 KiB. A linear parser needs about a second at most, and one that backtracks a minute or more.
"""

import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.fuzz.hostile_inputs import READERS, REFUSALS


def cpu_ms(read: Callable[[bytes], None], data: bytes) -> float:
    began_s = time.process_time()
    with suppress(*REFUSALS):
        read(data)
    return 1_000 * (time.process_time() - began_s)


def main() -> None:
    rows = []
    for read, inputs in READERS:
        ms, slowest = max((cpu_ms(read, data), name) for name, data in inputs.items())
        name = f"slowest hostile input: {read.__name__.strip('_')}"
        rows.append({"name": name, "value": ms, "unit": "ms", "better": "lower", "note": slowest})
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
