"""Earlier versions of raftq from the git history, which a node can run."""

import os
import subprocess
from pathlib import Path

from tests.support.processes.node import REPOSITORY


class NoHistoryError(Exception):
    """This checkout does not have the commit, because it is a shallow clone or no clone."""


def latest_release() -> str:
    """Return the newest release tag that this commit descends from, or "" if there is none."""
    command = ["git", "describe", "--tags", "--abbrev=0", "--match", "v[0-9]*"]
    described = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return described.stdout.strip()


def environment_of(commit: str, folder: Path) -> dict[str, str]:
    """Unpack the sources of a commit, and return the environment in which Python imports them.

    Raises:
        NoHistoryError: this checkout does not have the commit.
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
