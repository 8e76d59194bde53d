"""``raftqd recover`` on a real data directory: what it reports, writes and refuses."""

import asyncio
import socket
from contextlib import closing
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from tests.support.processes.poisoned_raftqd import raise_before_operations, raise_on_poison_tasks
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import configure
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, SPILL_ALL, RaftNode
from tests.support.virtual.raft_operations import drop, put
from tests.unit.commands.poison_log import NOW_MS, POISON, write_log

from free_ports import free_address
from raftq_cluster.backends.memory import MemoryBackend, wall_clock_ms
from raftq_cluster.backends.raft.log_entries import Member, proposals_command
from raftq_cluster.backends.raft.membership.forced_recovery import Survivor, read_survivor
from raftq_cluster.backends.raft.storage.data_dir import DataDir
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.codec.entries import encode_entry, encode_segment
from raftq_cluster.core.handlers.store import prefix_moves, uploads
from raftq_cluster.core.operations import Insert, MovePrefix
from raftq_cluster.process.cli import raftqd
from raftq_cluster.service.backup import IncomingFile

IN_PLACE = ("--new-data-dir", "new", "--yes")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    raise_on_poison_tasks(monkeypatch)
    return lambda *arguments: CliRunner().invoke(
        raftqd, ("recover", "--data-dir", "old", *arguments)
    )


def imported(path, shard=""):
    """Import an export file into an empty store, and return its state machine."""

    async def chunks():
        yield data

    async def load():
        file = IncomingFile(chunks(), lambda: None, is_paused=False, replaces=False, shard=shard)
        await file.open()
        await backend.import_state(file)

    data, backend = path.read_bytes(), MemoryBackend(wall_clock_ms)
    asyncio.run(load())
    return backend._machine


def test_recover_lists_skipped_operations_without_their_values(run, tmp_path):
    write_log(tmp_path, [put("a")], [put("b"), POISON], [put("c")])
    result = run("2", *IN_PLACE)
    assert result.exit_code == 0
    assert (
        "Skipped in entry 2, because it raises ValueError('injected'):"
        " Modify(inserts=[['/poison', 'x', <12 bytes>, 1]])"
    ) in result.stdout
    assert "raftqd --data-dir new" in result.stdout
    assert set(read_survivor(DiskFiles(), tmp_path / "new").state.machine.tasks) == set("abc")


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (("1", *IN_PLACE), 1, "the first poison entry of this log is 2, not 1"),
        (("two", *IN_PLACE), 2, "'two' is not a valid integer"),
        (("2", "--new-data-dir", "new"), 2, "stdin is not a terminal; pass --yes"),
        (("2",), 2, "pass either --new-data-dir DIR or --export FILE"),
        (IN_PLACE, 2, "pass the poison ENTRY"),
        (
            ("--backend", "postgres", "--postgres-dsn", "postgresql:///x", "--export", "file"),
            2,
            "pass the poison ENTRY",
        ),
        (("2", *IN_PLACE, "--export", "file"), 2, "pass either"),
        (("2", "--new-data-dir", "old", "-y"), 1, "is the data directory of a node already"),
        (("2", "--export", "old/node.toml"), 1, "exists already"),
        (("2", "--export", "new/file"), 1, "cannot be written: No such file or directory"),
        (("2", "--backend", "memory"), 2, "has no log to recover"),
    ],
)
def test_recover_refuses_and_writes_nothing(run, tmp_path, arguments, exit_code, message):
    write_log(tmp_path, [put("a")], [POISON])
    result = run(*arguments)
    assert (result.exit_code, message in result.stderr) == (exit_code, True), result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["old"]


def test_recover_names_the_queue_of_a_skipped_upload(run, tmp_path):
    inserts = [Insert("/poison", f"t{number}", value=b"secret") for number in range(200)]
    parts, last = uploads.split(transact(inserts=inserts, claimant="ann"), "u", 1_000)
    write_log(tmp_path, list(parts), [last], [put("a")])
    assert "Modify(claimant='ann', inserts=[['/poison'" in run("2", *IN_PLACE).stdout
    assert set(read_survivor(DiskFiles(), tmp_path / "new").state.machine.tasks) == {"a"}


def test_recover_refuses_while_another_member_listens(run, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as alive:
        write_log(tmp_path, [POISON], other_peer=f"127.0.0.1:{alive.getsockname()[1]}")
        result = run("1", *IN_PLACE)
    assert "these nodes are running: n2" in result.stderr
    assert not (tmp_path / "new").exists()


def test_recover_exports_all_writes_if_time_advance_raises(run, tmp_path, monkeypatch):
    write_log(tmp_path, [put("a")], [put("b")], [put("c")])
    with monkeypatch.context() as patch:
        raise_before_operations(patch, lambda _, now_ms: now_ms > NOW_MS + 1)
        assert "Use --export FILE instead" in run("2", *IN_PLACE).stderr
        assert "it stands still from entry 2 on" in run("2", "--export", "file").stdout
    assert not (tmp_path / "new").exists()
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    assert set(imported(tmp_path / "file").tasks) == set("abc")


def test_recover_exports_a_state_whose_deferred_settings_raise(run, tmp_path, monkeypatch):
    queues = [put(f"t{number}", f"/q/{number}") for number in range(3_000)]
    write_log(tmp_path, queues, [configure("/q/*", paused=True)], [put("late")])
    with monkeypatch.context() as patch:
        raise_before_operations(patch, lambda machine, _: bool(machine.pending_patterns))
        output = run("3", "--export", "file").stdout
    assert "NOT APPLIED: entry 3 and all later" in output
    assert "ends with log entry 2," in output
    machine = imported(tmp_path / "file")
    assert len(machine.tasks) == len(queues)
    assert not any(queue.claimable_count(machine.now_ms) for queue in machine.queues.values())


@pytest.mark.slow
def test_recover_exports_a_state_whose_deferred_unblocking_raises(run, tmp_path, monkeypatch):
    inserts = [Insert("/q", f"t{number}") for number in range(2_500)]
    dependents = transact(inserts=inserts, links=[(n, ("first",)) for n in range(len(inserts))])
    write_log(tmp_path, [put("first"), dependents], [drop("first", 0)], [put("late")])
    with monkeypatch.context() as patch:
        raise_before_operations(patch, lambda machine, _: bool(machine.links.ended))
        assert "NOT APPLIED: entry 3 and all later" in run("3", "--export", "file").stdout
    machine = imported(tmp_path / "file")
    machine.apply(machine.index + 1, machine.now_ms, 0, [])
    assert machine.queues["/q"].claimable_count(machine.now_ms) == len(inserts)


# --- a damaged directory ---------------------------------------------------------------------------


def flip(directory, text):
    """Change the first byte of a text in the file that has it."""
    (path,) = [one for one in directory.iterdir() if text in one.read_bytes()]
    path.write_bytes(path.read_bytes().replace(text, b"?" + text[1:], 1))


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_recover_exports_the_log_before_the_damage_and_lists_the_rest(run, tmp_path):
    log = [[put(f"t{number}", value=b"secret %d" % number)] for number in range(1, 6)]
    write_log(tmp_path, *log, [drop("t1", 0)])
    flip(tmp_path / "old/journal", b"secret 3")
    before = contents(tmp_path / "old")
    result = run("--export", "file")
    assert result.exit_code == 0, result.output
    assert set(imported(tmp_path / "file").tasks) == {"t1", "t2"}
    assert "0001.log: corrupt at byte" in result.stdout
    assert "ends with log entry 2, written at 2023-11-14 22:13:20 UTC" in result.stdout
    assert "NOT EXPORTED: entries 3 to 6" in result.stdout
    assert "Entry 4: Modify(inserts=[['/q', 't4', <8 bytes>" in result.stdout
    assert "Entry 6: Modify(deletes=[['t1']])" in result.stdout
    assert contents(tmp_path / "old") == before


def test_recover_says_where_a_log_ends_that_has_lost_its_tail(run, tmp_path):
    write_log(tmp_path, [put("a")], [put("b", value=b"lost")], [put("c")])
    (segment,) = (tmp_path / "old/journal").iterdir()
    segment.write_bytes(segment.read_bytes().partition(b"lost")[0])
    result = run("--export", "file")
    assert set(imported(tmp_path / "file").tasks) == {"a"}
    assert "ends with log entry 1, written at 2023-11-14 22:13:20 UTC" in result.stdout


def test_recover_exports_past_a_poison_entry_up_to_the_damage(run, tmp_path):
    write_log(tmp_path, [put("a")], [POISON], [put("b")], [put("c", value=b"last")])
    flip(tmp_path / "old/journal", b"last")
    assert "use raftqd recover 2 instead" in run("--export", "file").stderr
    assert "NOT EXPORTED: any later entries" in run("2", "--export", "file").stdout
    assert set(imported(tmp_path / "file").tasks) == {"a", "b"}


@pytest.mark.parametrize(
    ("steps", "phase", "tasks"),
    [(1, "fenced", {"n", "s"}), (2, "released", {"n", "s"}), (3, "gone", {"s"})],
)
def test_recover_exports_a_log_that_ends_during_a_move(run, tmp_path, steps, phase, tasks):
    moves = [
        [MovePrefix(step, "news", epoch, "main", "mail")]
        for step, epoch in (("fence", 1), ("release", 1), ("drop", 2))
    ]
    inserts = [put("n", "/news"), put("s", "/shop")]
    with patch.object(prefix_moves, "MAX_DROPPED", 1):
        write_log(tmp_path, inserts, *moves[:steps])
        assert run("--export", "file").exit_code == 0
    machine = imported(tmp_path / "file", shard="main")
    assert (machine.prefixes.get("news").phase, set(machine.tasks)) == (phase, tasks)


def test_commands_that_need_an_intact_log_name_the_export(run, tmp_path):
    write_log(tmp_path, [put("a", value=b"first")], [POISON])
    flip(tmp_path / "old/journal", b"first")
    force = ("force-new-cluster", "new", "--data-dir", "old", "--yes")
    for result in (run("2", *IN_PLACE), CliRunner().invoke(raftqd, force)):
        assert "raftqd recover --data-dir old --export FILE" in result.stderr


async def write_node_with_value_files(directory):
    """Write the tasks a, b and c, and d, which waits for b. Their values are on disk, in the last snapshot."""
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL).start()
    running = node.backend._node
    await node.do(put("a", value=b"value a"))
    await node.do(put("b", value=b"value b"))
    await node.do(transact(inserts=[Insert("/q", "d")], links=[(0, ("b",))]))
    await node.do(put("c", value=b"value c"))
    await node.until(lambda: running._spiller._task is None)
    running._compactor.request_snapshot()
    running._run_periodic_checks()
    await node.until(lambda: running._compactor._task is None)
    await node.do(put("late"))
    await node.backend.stop()
    for path in node.disk.paths():
        copy = directory / path.relative_to(DIRECTORY)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(node.disk.content(path))


@pytest.mark.parametrize("damage", ["bit", "missing file"])
def test_recover_exports_all_tasks_but_those_with_damaged_values(run, tmp_path, damage):
    asyncio.run(write_node_with_value_files(tmp_path / "old"))
    flip(tmp_path / "old/values", b"value b")
    if damage == "missing file":
        next(one for one, data in contents(tmp_path / "old").items() if b"?alue" in data).unlink()
    result = run("--export", "file")
    assert "NOT EXPORTED: task b in /q, because its data is damaged" in result.stdout
    assert "Task d in /q has waited for it" in result.stdout
    machine = imported(tmp_path / "file")
    values = {id_: task.value for id_, task in machine.tasks.items() if id_ in "abc"}
    assert (values, "late" in machine.tasks) == ({"a": b"value a", "c": b"value c"}, True)


@pytest.mark.parametrize("damage", ["bit", "cleared file"])
def test_force_new_cluster_refuses_a_node_that_lacks_values(tmp_path, monkeypatch, damage):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Survivor, "others", (Member("n2", free_address(), voter=True),))
    asyncio.run(write_node_with_value_files(tmp_path / "old"))
    flip(tmp_path / "old/values", b"value b")
    if damage == "cleared file":
        next(
            one for one, data in contents(tmp_path / "old").items() if b"?alue" in data
        ).write_bytes(b"")
    result = CliRunner().invoke(raftqd, ("force-new-cluster", "new", "--data-dir", "old", "--yes"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert "1 of its 5 tasks, such as b; use another node, or save" in result.stderr
    assert not (tmp_path / "new").exists()


def test_recover_refuses_a_node_that_lacks_values_and_names_the_export(run, tmp_path):
    asyncio.run(write_node_with_value_files(tmp_path / "old"))
    with closing(DataDir.open(DiskFiles(), tmp_path / "old")) as data_dir:
        seed = data_dir.identity.seed
    with closing(Store.open(DiskFiles(), tmp_path / "old", seed)) as store:
        entry = encode_entry(wall_clock_ms(), 0, [encode_segment([POISON])])
        index = store.wal.append(store.wal.memory.last_term, proposals_command([(1, 1)], entry))
    flip(tmp_path / "old/values", b"value b")
    result = run(str(index), *IN_PLACE)
    assert (result.exit_code, "--export of raftqd recover" in result.stderr) == (1, True)
    assert not (tmp_path / "new").exists()
    assert "NOT EXPORTED: task b" in run(str(index), "--export", "file").stdout


def test_recover_exports_everything_if_the_snapshot_covers_the_damaged_entry(run, tmp_path):
    asyncio.run(write_node_with_value_files(tmp_path / "old"))
    flip(tmp_path / "old/journal", b"value b")
    assert run("--export", "file").exit_code == 0
    assert set(imported(tmp_path / "file").tasks) == {*"abcd", "late"}


def test_recover_refuses_a_damaged_snapshot(run, tmp_path):
    asyncio.run(write_node_with_value_files(tmp_path / "old"))
    flip(tmp_path / "old/snapshots", b"/q")
    result = run("--export", "file")
    assert (result.exit_code, "restore a backup" in result.stderr) == (1, True)
    assert not (tmp_path / "file").exists()
