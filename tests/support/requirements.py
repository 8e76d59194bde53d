"""Skip the tests that need a missing program or privilege. In CI they fail instead."""

import os
import shutil
from typing import NoReturn
from unittest import SkipTest


def missing(what: str, command: str) -> NoReturn:
    """End a test that needs ``what``. The summary of the run shows ``command``."""
    kind = AssertionError if os.environ.get("CI") else SkipTest
    raise kind(f"needs {what}; to enable it, run: {command}")


def program(name: str, package: str = "") -> str:
    """Return the path of a program, which is in this Debian package or in one of its own name."""
    return shutil.which(name) or missing(name, f"sudo apt-get install {package or name}")
