"""Failed tasks are counted by their error, and the counts are those of the tasks that there are."""

import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.state_machine.task_table import claim, modify, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Failures

pytestmark = pytest.mark.asyncio


async def test_failures_query_counts_tasks_by_error(subject: Subject) -> None:
    errors = {"a": "order 7: é\nat line 1", "b": "order 8: é", "c": "full"}
    for id_, err in errors.items():
        await subject.do(modify(inserts=[op.Insert("/q", id_)]))
        (row,) = (await subject.do(claim("/q", claimant="w"))).tasks
        failed = op.Change(id_, row.version, "/q/err", op.DELAY, 0, err=err)
        await subject.do(modify(changes=[failed], claimant="w"))
        subject.pass_ms(1_000)
    now_ms = (await subject.ask(Failures((), 10)))[0].first
    both = Failure("/q/err", "/q", "order … é", 2, now_ms, now_ms + 1_000, ("b", "a"), "order 8: é")
    full = Failure("/q/err", "/q", "full", 1, now_ms + 2_000, now_ms + 2_000, ("c",), "full")
    assert await subject.ask(Failures((), 10)) == [both, full]
    assert await subject.ask(Failures(("/other", "/q"), 1)) == [both]
    assert await subject.ask(Failures(("/other",), 10)) == []
    assert await subject.ask(Failures((), 10, (("/other", READ),))) == []
    rows = (await subject.do(claim("/q/err", claimant="w", limit=3))).tasks
    await subject.do(modify(deletes=[target(row) for row in rows], claimant="w"))
    assert await subject.ask(Failures((), 10)) == []
