"""``raftqd history`` and the recoveries on real data directories."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from tests.support.processes.poisoned_raftqd import raise_on_poison_tasks
from tests.support.virtual.raft_operations import drop, put
from tests.unit.commands.poison_log import POISON, write_log

from raftq_cluster.backends.raft.storage.data_dir import read_identity
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.history.sqlite import FILE_NAME
from raftq_cluster.process.cli import raftqd

RECORD_ALL = SettingsRow("*", history_ms=10**9).operation("me")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line):
    return CliRunner().invoke(raftqd, line.split())


def rows_of(path, sql="SELECT id FROM history ORDER BY position"):
    with closing(sqlite3.connect(path)) as connection:
        return [value for (value,) in connection.execute(sql)]


def ended(id_):
    return [put(id_), drop(id_, 0)]


def make_clusters(tmp_path, *names):
    """Make a cluster of each name, whose history has the record ``a``."""
    write_log(tmp_path, [RECORD_ALL], ended("a"))
    for name in names:
        assert "history was copied" in run(f"force-new-cluster {name} --data-dir old -y").stdout


def test_recover_records_the_jobs_in_and_after_the_poison_entry(tmp_path, monkeypatch):
    raise_on_poison_tasks(monkeypatch)
    write_log(tmp_path, [RECORD_ALL], ended("a"), [*ended("b"), POISON, *ended("c")], ended("d"))
    assert run("recover 3 --data-dir old --new-data-dir new -y").exit_code == 0
    assert rows_of("new" / FILE_NAME) == [*"abcd"]
    assert '"gaps":[]' in rows_of("new" / FILE_NAME, "SELECT * FROM history_coverage")[0]


def test_force_new_cluster_says_that_it_has_not_copied_a_damaged_history(tmp_path):
    write_log(tmp_path, [put("a")])
    ("old" / FILE_NAME).parent.mkdir()
    ("old" / FILE_NAME).write_bytes(b"no database" * 1_000)
    result = run("force-new-cluster new --data-dir old -y")
    assert (result.exit_code, "history was NOT copied" in result.stdout) == (0, True)
    assert ("old" / FILE_NAME).exists()


def test_history_backup_writes_one_private_file(tmp_path):
    make_clusters(tmp_path, "new")
    assert run("history backup file --data-dir new").exit_code == 0
    assert [(it.name, it.stat().st_mode & 0o777) for it in Path().glob("file*")] == [
        ("file", 0o600)
    ]
    assert rows_of("file") == ["a"]


def test_history_restore_takes_over_a_file_that_was_copied_from_another_cluster(tmp_path):
    make_clusters(tmp_path, "first", "second")
    shutil.copy("first" / FILE_NAME, "second" / FILE_NAME)
    for command in ("backup", "restore", "restore"):
        assert run(f"history {command} file --data-dir second").exit_code == 0
    (coverage,) = rows_of("second" / FILE_NAME, "SELECT * FROM history_coverage")
    assert read_identity(DiskFiles(), Path("second")).cluster_id in coverage
    assert rows_of("second" / FILE_NAME) == ["a"]
    assert rows_of("second" / FILE_NAME, "SELECT tasks FROM history_stats") == [1]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("backup notes --data-dir new", "exists already"),
        ("backup missing/file --data-dir new", "No such file"),
        ("backup file --data-dir missing", "not the data directory"),
        ("backup file --data-dir old", "unable to open"),
        ("backup file --backend memory", "in the node's process"),
        ("restore notes --data-dir new", "not a backup of the job history"),
        ("restore missing --data-dir new", "not a backup of the job history"),
    ],
)
def test_history_refuses_and_changes_no_file(tmp_path, arguments, message):
    make_clusters(tmp_path, "new")
    Path("notes").write_text("no database" * 1_000)
    result = run(f"history {arguments}")
    assert (result.exit_code != 0, message in result.stderr) == (True, True), result.stderr
    assert {path.name for path in tmp_path.iterdir()} == {"old", "new", "notes"}
