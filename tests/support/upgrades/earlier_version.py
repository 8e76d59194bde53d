"""An earlier version of raftq, taken from the history of this repository."""

import os
import subprocess
from pathlib import Path
from typing import Final

from tests.support.processes.node import REPOSITORY

# The last commit that knows log format 1 only.
FIRST_FORMAT: Final = "0478824fbeb4c8328395ddceb159f6a636ab4e9d"


class NoHistoryError(Exception):
    """This checkout does not have the commit, because it is a shallow clone or no clone."""


def environment_of(commit: str, folder: Path) -> dict[str, str]:
    """Unpack the sources of a commit, and return the environment in which Python imports them.

    Raises:
        NoHistoryError: the commit is not here.
    """
    archived = subprocess.run(
        ["git", "archive", commit, "client", "cluster"],
        cwd=REPOSITORY,
        capture_output=True,
        check=False,
    )
    if archived.returncode:
        why = archived.stderr.decode().strip()
        raise NoHistoryError(f"the earlier version {commit[:8]} is not in this checkout: {why}")
    folder.mkdir()
    subprocess.run(["tar", "-x"], cwd=folder, input=archived.stdout, check=True)
    return {"PYTHONPATH": os.pathsep.join([str(folder / "client"), str(folder / "cluster")])}
