"""Random batch jobs of several groups, some of whose items fail, snooze or return more than the store has room for."""

import re
from collections import Counter
from datetime import UTC, datetime
from random import Random

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.transport.backoff import Backoff
from raftq.worker.outcomes import commits
from raftq_cluster.service.limits import Limits

ERRORS = {
    "fails": OSError,
    "rejects": raftq.Reject,
    "snoozes": lambda text: raftq.Snooze("1d", reason=text),
    "snoozes group": lambda text: raftq.Snooze("1d", reason=text, scope="group"),
}
KINDS = [*ERRORS, "has no room", *["succeeds"] * 7]


@pytest.fixture
def jobs(app, caplog, monkeypatch):
    caplog.set_level("CRITICAL", "raftq")
    monkeypatch.setattr(commits, "FULL_QUEUE_LEASE_FRACTION", 0)
    monkeypatch.setattr(commits, "RETRY", Backoff(0.001, 0.001))
    with InMemoryApp(app, now=datetime(2030, 1, 1, tzinfo=UTC)) as jobs:
        monkeypatch.setattr(jobs.queue._node._service, "limits", Limits(max_stored_bytes=100_000))
        yield jobs


@pytest.mark.parametrize("seed", range(8))
def test_batch_job_keeps_groups_apart_and_runs_within_its_attempts(app, jobs, seed):
    random, calls = Random(seed), []
    size, attempts, per_group = random.randint(2, 8), random.randint(2, 4), random.random() < 0.3
    kinds, groups = random.choices(KINDS, k=12), random.choices("abcd", k=12)

    @app.batch_job(size=size, wait=0, attempts=attempts, per_group=per_group, keep="1d")
    async def work(items: list[int]) -> list[str]:
        calls.append(items)
        for item in items:
            if kinds[item] in ERRORS:
                raise ERRORS[kinds[item]](f"secret of {groups[item]}")
        return ["x" * 250_000 * (kinds[item] == "has no room") for item in items]

    handles = [work.options(group=group).enqueue(item) for item, group in enumerate(groups)]
    for duration in (0, "1s", "10m"):
        jobs.advance(duration)
        for handle, group in zip(handles, groups, strict=True):
            assert set(re.findall(r"secret of (\w)", repr(handle.status()))) <= {group}
    snoozed = {group for group, kind in zip(groups, kinds, strict=True) if "snoozes" in kind}
    for handle, group, kind in zip(handles, groups, kinds, strict=True):
        if group not in snoozed:
            assert handle.status().state == ("finished" if kind == "succeeds" else "failed")
    assert max(Counter(item for call in calls for item in call).values()) <= attempts
    assert max(map(len, calls)) <= size
    assert not per_group or all(len({groups[item] for item in call}) == 1 for call in calls)
