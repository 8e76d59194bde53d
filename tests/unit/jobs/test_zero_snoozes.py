"""Work that polls without any delay gives up its turn, even while the clock stands still."""

import raftq
from raftq.testing import InMemoryApp


def test_snooze_of_zero_lets_other_jobs_run_first():
    app, ran = raftq.App("shop"), []

    @app.job(max_running=1)
    def poll(name: str) -> None:
        ran.append(name)
        if ran.count(name) < 3:
            raise raftq.Snooze(0)

    with InMemoryApp(app) as jobs:
        for name in "ab":
            poll.enqueue(name)
        jobs.advance()
    assert "".join(ran) == "ababab"


def test_snooze_of_zero_in_step_releases_workflow():
    app, ran = raftq.App("shop"), []

    async def poll() -> None:
        ran.append(1)
        if len(ran) < 3:
            raise raftq.Snooze(0)

    @app.workflow(keep="1h")
    async def report(flow: raftq.AsyncFlow) -> None:
        await flow.step(poll)

    with InMemoryApp(app) as jobs:
        job = report.enqueue()
        jobs.advance()
        (task,) = app.client.tasks(id=[job.id])
    assert (task.state, task.claims) == ("finished", 3)
