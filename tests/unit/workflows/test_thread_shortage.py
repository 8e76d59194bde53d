"""A worker that cannot start a thread for a while fails no workflow."""

import threading

from tests.support.thread_shortage import refuse_thread


def test_sync_workflow_continues_after_its_thread_was_refused(app, jobs, monkeypatch):
    start, refusals = threading.Thread.start, []

    def refuse_every_other(thread):
        if thread.name == "raftq-workflow":
            refusals.append(len(refusals) % 2 == 0)
            if refusals[-1]:
                refuse_thread()
        start(thread)

    @app.workflow
    def nap(flow) -> str:
        flow.sleep("1d")
        return "rested"

    monkeypatch.setattr(threading.Thread, "start", refuse_every_other)
    handle = nap.enqueue()
    jobs.advance("2d")
    assert handle.result(timeout=0) == "rested"
    assert refusals == [True, False] * 2  # at its start, and at its replay
