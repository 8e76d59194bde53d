"""``raftq requeue`` of plain tasks: what it selects, and what it says about each."""

import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq.cli import job_actions


@pytest.fixture
def run(queue):
    with queue.client() as client:
        for id_, err in (("a", "order 7 was refused"), ("b", "order 8 was refused"), ("c", "late")):
            client.dead_letter(client.put("emails", id=id_), err)

        def run(*words):
            ran = invoke(Opened(queue), "requeue", *words)
            moved = {task.id: task.queue for task in client.tasks(id=list("abc")) if not task.err}
            return ran.code, ran.err, moved

        yield run


@pytest.mark.parametrize(
    ("words", "ids", "to"),
    [
        (("emails/err", "--all"), "abc", "emails"),
        (("emails/err", "--err", "refused"), "ab", "emails"),
        (("emails", "--error", "order … was refused"), "ab", "emails"),
        (("a", "c", "--to", "slow"), "ac", "slow"),
    ],
)
def test_requeue_accepts_queue_or_ids(run, monkeypatch, words, ids, to):
    monkeypatch.setattr(job_actions, "MAX_IDS", 1)
    assert run(*words) == (0, f"{len(ids)} tasks requeued\n", dict.fromkeys(ids, to))


def test_requeue_of_queue_requires_selector(run):
    code, said, moved = run("emails/err")
    assert (code, moved) == (2, {})
    assert "Add --all, or --err TEXT: raftq requeue emails/err --all" in said


def test_requeue_exits_4_when_nothing_matches(run):
    assert run("emails/err", "--err", "other") == (4, "0 tasks requeued\n", {})


def test_requeue_names_the_ids_that_it_has_not_requeued(run, monkeypatch):
    monkeypatch.setattr(job_actions, "MAX_DETAILS", 1)
    said = "there is no task x\nand so on for 1 more\n1 task requeued\n"
    assert run("x", "a", "y") == (4, said, {"a": "emails"})
