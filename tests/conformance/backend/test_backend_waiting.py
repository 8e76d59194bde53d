"""Direct handoff of new tasks to waiting claims."""

import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.state_machine.task_table import change_settings, claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed, Outcome

pytestmark = pytest.mark.asyncio


def insert(id_: str, queue: str = "/a", *, delay_ms: int = 0) -> op.Modify:
    return modify(inserts=[op.Insert(queue, id_, op.DELAY, delay_ms)])


class Handoffs:
    """What waiting claims have got, by their numbers."""

    def __init__(self, subject: Subject) -> None:
        self.ids: dict[int, list[str]] = {}
        self.indexes: list[int] = []
        subject.backend.on_handoff(self._note)

    def _note(self, index: int, number: int, claim: op.Claim, outcome: Outcome) -> None:
        assert isinstance(outcome, Claimed)
        assert claim.claimant == f"w{number}"
        self.ids[number] = [row.id for row in outcome.tasks]
        self.indexes.append(index)


async def test_wait_gets_task_in_entry_that_inserts_it(subject):
    handoffs = Handoffs(subject)
    for number in (1, 2, 3):
        subject.backend.wait(number, claim("/a", "/b", claimant=f"w{number}"))
    subject.backend.stop_waiting(1)
    assert not subject.backend.stop_waiting(1)
    await subject.run(insert("x"), insert("y", "/other"), insert("z", delay_ms=5_000))
    assert (handoffs.ids, handoffs.indexes) == ({2: ["x"]}, [subject.backend.status().index])
    assert not subject.backend.stop_waiting(2)
    await subject.run(insert("v", "/b"))
    assert handoffs.ids == {2: ["x"], 3: ["v"]}


async def test_wait_takes_new_tasks_up_to_its_limit(subject):
    handoffs = Handoffs(subject)
    subject.backend.wait(1, claim("/a", claimant="w1", limit=2))
    subject.backend.wait(2, claim("/a", claimant="w2"))
    subject.backend.wait(3, claim("/a", claimant="w3"))
    await subject.run(modify(inserts=[op.Insert("/a", id_) for id_ in "xyz"]))
    assert {number: len(ids) for number, ids in handoffs.ids.items()} == {1: 2, 2: 1}


async def test_wait_respects_queue_settings(subject):
    handoffs = Handoffs(subject)
    await subject.run(change_settings("/a", max_running=1), insert("held"), claim("/a"))
    subject.backend.wait(1, claim("/a", claimant="w1"))
    await subject.run(insert("x"))
    assert handoffs.ids == {1: []}  # it found nothing, and is to wait again
    subject.backend.wait(1, claim("/a", claimant="w1"))
    await subject.run(insert("y"))
    assert handoffs.indexes == handoffs.indexes[:1]  # tasks wait there already: it was not tried
