"""Earlier versions of raftq from the git history, which a node can run."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.processes.node import REPOSITORY, child_environment

LATEST_RELEASE: Final = "e944a4ab6"  # 0.2.0, for a checkout without release tags
RELEASE_BEFORE_LATEST: Final = "cf6d57512"  # 0.1.0
_PRINT_FORMAT: Final = "from raftq_cluster.core.rules import NEWEST; print(NEWEST)"


class NoHistoryError(Exception):
    """This checkout does not have the commit, because it is a shallow clone or no clone."""


class Version(NamedTuple):
    """A version of raftq, whose sources are in ``root``."""

    root: Path
    number: str  # as its nodes report it, such as "0.2.0+earlier"
    log_format: int  # the newest that it reads
    env: dict[str, str]  # the variables with which Python imports it


def latest_release() -> str:
    """Return the newest release tag that this commit descends from, or else ``LATEST_RELEASE``."""
    command = ["git", "describe", "--tags", "--abbrev=0", "--match", "v[0-9]*"]
    described = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return described.stdout.strip() or LATEST_RELEASE


def environment_of(commit: str, folder: Path) -> dict[str, str]:
    """Unpack the sources of a commit, and return the environment in which Python imports them.

    Raises:
        NoHistoryError: this checkout does not have the commit.
    """
    archived = subprocess.run(
        ["git", "archive", commit, "client", "cluster", "pyproject.toml"],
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


def version_in(root: Path, label: str, folder: Path) -> Version:
    """Return the version whose sources are in ``root``. Its nodes report its number with ``label``.

    A node reads its number from the installed package, so this writes such metadata into ``folder``.
    """
    project = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
    number = f"{project['version']}+{label}"
    metadata = folder / label / f"raftq-{number}.dist-info/METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(f"Name: raftq\nVersion: {number}\n")
    paths = (root / "client", root / "cluster", folder / label, REPOSITORY)
    env = {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    command = [sys.executable, "-c", _PRINT_FORMAT]
    log_format = int(subprocess.check_output(command, env=child_environment(env), cwd=folder))
    return Version(root, number, log_format, env)
