"""Run one coverage-guided search: instrument the code under test, and let atheris (libFuzzer) choose inputs.

This is a separate process, because libFuzzer exits when it is done. The arguments are the target's name and libFuzzer's
flags.
"""

import logging
import os
import sys
from typing import Final

import atheris

from tests.fuzz.corpus import target

# This variable names a script that runs this program, which libFuzzer's merge needs for its subprocesses.
LAUNCHER_VARIABLE: Final = "RAFTQ_FUZZ_AGAIN"


def main() -> None:
    """Fuzz the target until libFuzzer exits."""
    name, *flags = sys.argv[1:]
    logging.lastResort = None  # malformed input makes nodes log a lot
    with atheris.instrument_imports(include=["raftq", "raftq_cluster"]):
        module = target(name)
    launcher = os.environ.get(LAUNCHER_VARIABLE, name)
    atheris.Setup([launcher, *flags], module.fuzz)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
