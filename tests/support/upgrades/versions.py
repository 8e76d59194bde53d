"""Other versions of raftq that a node can run: one from the git history, or a simulated later one."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from tests.support.processes.node import REPOSITORY
from tests.support.state_machine.later_version import LATER


class NoHistoryError(Exception):
    """This checkout does not have the commit, because it is a shallow clone or no clone."""


def latest_release() -> str:
    """Return the newest release tag that this commit descends from, or "" if there is none."""
    command = ["git", "describe", "--tags", "--abbrev=0", "--match", "v[0-9]*"]
    described = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return described.stdout.strip()


def later_environment(folder: Path) -> dict[str, str]:
    """Copy the node's sources, add the log format ``LATER``, and return the environment in which Python imports them."""
    package = folder / "raftq_cluster"
    shutil.copytree(
        REPOSITORY / "cluster" / "raftq_cluster", package, ignore=shutil.ignore_patterns("*.so")
    )
    rules = package / "core" / "rules.py"
    text, count = re.subn(
        r"(?m)^(NEWEST: Final = )\d+$", rf"\g<1>{LATER}", rules.read_text("utf-8")
    )
    assert count == 1
    rules.write_text(text, "utf-8")
    return {"PYTHONPATH": str(folder)}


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
