"""``deploy/raftq-backup`` takes a verified backup, and deletes old ones only after that."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.processes.node import REPOSITORY, child_environment
from tests.support.processes.secured_node import SecuredNode

from raftq.client.backup import check

SCRIPT = REPOSITORY / "deploy/raftq-backup"
OLD = [f"raftq-2020010{day}T000000Z.export" for day in (1, 2, 3)]
# Stands in for the command raftq. It writes the file that is its last argument, and fails for the verb $FAILING.
FAKE_RAFTQ = """#!/bin/sh
for path; do :; done
echo data >"$path"
[ "$1" != "$FAILING" ]
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with three backups."""
    folder = tmp_path / "my backups"
    folder.mkdir()
    for name in OLD:
        (folder / name).touch()
    return folder


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def run_with_fake(folder: Path, *arguments: str, failing: str = "") -> int:
    fake = folder.with_name("raftq")
    fake.write_text(FAKE_RAFTQ)
    fake.chmod(0o700)
    env = {"PATH": f"{fake.parent}:{os.defpath}", "FAILING": failing}
    return subprocess.run([SCRIPT, folder, *arguments], env=env, check=False).returncode


def test_unit_takes_a_backup_with_a_token_that_can_only_export(folder: Path) -> None:
    unit = (REPOSITORY / "deploy/raftq-backup.service").read_text()
    (keep,) = re.findall(r"^ExecStart=\S+/raftq-backup \S+ (\d+)$", unit, re.MULTILINE)
    node = SecuredNode(folder.parent)
    env = child_environment() | {
        "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
        "RAFTQ_TOKEN": node.grant("backup", "backup:*"),
        "RAFTQ_CA": str(node.certs / "ca.pem"),
    }
    with node:
        subprocess.run([SCRIPT, folder, keep], env=env | {"RAFTQ_URL": node.url}, check=True)
    *old, new = names_in(folder)
    assert old == OLD
    assert len(check(iter([(folder / new).read_bytes()]))) == 1


def test_script_deletes_only_its_oldest_backups_and_leftovers(folder: Path) -> None:
    (folder / "raftq-by-hand.export").touch()
    (folder / ".unverified").mkdir()
    (folder / ".unverified/half").touch()
    assert run_with_fake(folder, "2") == 0
    newest_old, new, other = names_in(folder)
    assert (newest_old, other) == (OLD[-1], "raftq-by-hand.export")
    assert (folder / new).read_text() == "data\n"


def test_script_keeps_the_new_backup_if_the_clock_was_set_back(folder: Path) -> None:
    (folder / "raftq-99990101T000000Z.export").touch()
    assert run_with_fake(folder, "1") == 0
    assert [path.read_text() for path in folder.iterdir()] == ["data\n"]


@pytest.mark.parametrize("failing", ["export", "import"])
def test_script_changes_nothing_if_export_or_verification_fails(folder: Path, failing: str) -> None:
    assert run_with_fake(folder, "1", failing=failing) == 1
    assert names_in(folder) == OLD


@pytest.mark.parametrize("arguments", [(), ("",), ("0",), ("-1",), ("2d",), ("1", "2")])
def test_script_rejects_a_bad_number_to_keep(folder: Path, arguments: tuple[str, ...]) -> None:
    assert run_with_fake(folder, *arguments) == 2
    assert names_in(folder) == OLD
