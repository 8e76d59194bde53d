"""A name selects the same task in every command, or is refused, also if an id looks like ID@VERSION."""

import pytest
from tests.support.client.raftq_command import Opened, invoke, task
from tests.support.client.recording_client import RecordingClient

from raftq.errors import PermissionDenied, Unavailable
from raftq.testing import MemoryQueue

CHANGES = [
    "rm NAME", "task done NAME", "task fail NAME", "task release NAME --delay 1h", "cancel NAME",
    "perfectqueue cancel-request NAME", "perfectqueue force-finish NAME",
]  # fmt: skip
READS = ["get NAME -o id", "task list --id NAME -o id"]
OTHERS = [
    "task renew NAME", "requeue NAME", "rerun NAME", "fork NAME --yes", "send NAME go", "get NAME --history",
    "history --id NAME", "history --id NAME --delete --yes", "task list --after NAME", "tail NAME --since 0 --count 1",
]  # fmt: skip


def queue_with(*ids):
    queue = MemoryQueue()
    for id_ in ids:
        queue.client().put("/shop/build", 1, id=id_)
    return queue


def run(queue, line, name="", stdin=""):
    return invoke(Opened(queue), *line.replace("NAME", name).split(), stdin=stdin)


def untouched(queue):
    return {it.id for it in queue.client().tasks("/shop/build") if not it.version}


@pytest.mark.parametrize("name", ["widget@0", "widget@7"])
@pytest.mark.parametrize("line", CHANGES + READS + OTHERS)
def test_name_of_two_tasks_is_refused(line, name):
    queue = queue_with("widget", name)
    ran = run(queue, line, name)
    assert (ran.code, f"{name}@0" in ran.err, untouched(queue)) == (2, True, {"widget", name})


@pytest.mark.parametrize(
    ("ids", "name", "selected"),
    [
        (["react@18"], "react@18", "react@18"),
        (["react"], "react@0", "react"),
        (["react", "react@0"], "react@0@0", "react@0"),
    ],
)
@pytest.mark.parametrize("line", CHANGES + READS)
def test_name_of_one_task_selects_it(line, ids, name, selected):
    queue = queue_with(*ids)
    ran = run(queue, line, name)
    assert ran.code == 0
    if line in READS:
        assert ran.out == (f"{selected}@0\n" if "@" in selected else f"{selected}\n")
    else:
        assert untouched(queue) == set(ids) - {selected}


@pytest.mark.parametrize("line", CHANGES)
def test_name_with_another_version_changes_nothing(line):
    queue = queue_with("react")
    assert (run(queue, line, "react@18").code, untouched(queue)) == (3, {"react"})


def test_name_of_an_ended_task_selects_no_other():
    queue = queue_with("react")
    queue.client().configure("/shop/build", history="1d")
    for name in ("react@0", "react@18"):
        queue.client().delete(queue.client().put("/shop/build", 1, id=name))
    assert run(queue, "rm react@0").code == run(queue, "rerun react@0").code == 2
    assert run(queue, "get react@18").code == 4
    assert run(queue, "history --id react@18 -o id").out == "react@18\n"
    assert untouched(queue) == {"react"}


@pytest.mark.parametrize("output", ["id", "jsonl"])
def test_rm_deletes_what_a_listing_prints(output):
    queue = queue_with("widget@0")
    queue.client().put("/orders", 1, id="widget")
    listing = run(queue, f"task list /shop/build -o {output}").out
    assert run(queue, "rm -", stdin="\ufeff" + listing.replace("\n", " \r")).code == 0
    assert (untouched(queue), len(queue.client().tasks("/orders"))) == (set(), 1)


@pytest.mark.parametrize("seen", [None, [], [task("t1", 1, state="running", claimant="ada")]])
def test_done_works_without_the_permission_to_read_and_while_a_shard_is_down(seen):
    def tasks(*, stale=False, **_selection):
        if seen is None:
            raise PermissionDenied("no read")
        if not stale:
            raise Unavailable("a shard is down")
        return seen

    client = RecordingClient(tasks=tasks)
    client.claimant = "ada"
    assert invoke(client, "task", "done", "t1@1").code == 0
    assert client.asked("modify")[0]["deletes"][0][:2] == ("t1", 1)
