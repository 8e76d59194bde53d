"""Describe the machine that runs the benchmarks: its processor, and the disk of the temporary directory."""

import os
import platform
import re
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

SYNCS: Final = 100
BLOCK: Final = bytes(4096)


def describe_machine() -> str:
    """Return a phrase such as "2 cores of AMD EPYC, and ext4 on /dev/vda, which syncs an append in 0.41 ms"."""
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    processor = model[1] if model else platform.machine()
    mount = ["df", "--output=fstype,source", tempfile.gettempdir()]
    file_system, device = subprocess.check_output(mount, text=True).splitlines()[1].split(None, 1)
    return (
        f"{os.cpu_count()} cores of {processor}, and {file_system} on {device},"
        f" which syncs an append in {_sync_ms():.2g} ms"
    )


def _sync_ms() -> float:
    """Return the median time of ``fdatasync`` after a block has been appended."""
    took_s = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(SYNCS):
            file.write(BLOCK)
            began_s = time.perf_counter()
            os.fdatasync(file)
            took_s.append(time.perf_counter() - began_s)
    return 1e3 * statistics.median(took_s)
