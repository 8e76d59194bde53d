"""Skip the tests that need a missing program or privilege. In CI they fail instead."""

import os
import shutil
from typing import Final, NoReturn
from unittest import SkipTest

TIER: Final = os.environ.get("RAFTQ_TEST_TIER", "")  # see tests/tiers.py


def refuse_in_quick_tier(what: str) -> None:
    """Fail a test of the quick tier that needs more than Python, even on a machine that has ``what``."""
    assert TIER not in {"quick", "check"}, (
        f"this test needs {what}: mark it as slow, or its file as needs_tools"
    )


def missing(what: str, command: str) -> NoReturn:
    """Skip a test because ``what`` is missing, or fail it in CI. The message suggests running ``command``."""
    kind = AssertionError if os.environ.get("CI") else SkipTest
    raise kind(f"needs {what}; to enable it, run: {command}")


def program(name: str, package: str = "") -> str:
    """Return a program's path, or skip the test. ``package`` is the Debian package to suggest, by default ``name``."""
    refuse_in_quick_tier(name)
    return shutil.which(name) or missing(name, f"sudo apt-get install {package or name}")
