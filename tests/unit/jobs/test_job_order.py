"""The jobs of a declared function run by priority, the oldest first, although the queue has no setting."""

import pytest

from raftq import App, Flow, Insert
from raftq.testing import InMemoryApp

NUMBERS = range(12)


@pytest.mark.parametrize("is_declared_first", [False, True])
def test_jobs_run_by_priority_and_then_oldest_first(is_declared_first: bool) -> None:
    app, ran = App("/shop"), []

    @app.job
    async def note(number: int) -> None:
        ran.append(number)

    with InMemoryApp(app) as jobs:
        if is_declared_first:
            jobs.advance()
        note.options(priority=-1).enqueue(-1)
        for number in NUMBERS:
            note.enqueue(number)
        app.client.modify(inserts=[Insert(note.queue, {"number": 99}, priority=9)])
        jobs.advance()
        assert (ran, app.client.settings()) == ([99, *NUMBERS, -1], [])


def test_workflows_start_by_priority_and_then_oldest_first() -> None:
    app, ran = App("/shop"), []

    def note(number: int) -> None:
        ran.append(number)

    @app.workflow(max_running=1)
    def noting(flow: Flow, number: int) -> None:
        flow.step(note, number)

    with InMemoryApp(app) as jobs:
        for number in NUMBERS:
            noting.enqueue(number)
        noting.options(priority=9).enqueue(99)
        jobs.advance()
    assert ran == [99, *NUMBERS]


def test_inline_runs_jobs_by_priority() -> None:
    app, ran = App("/shop"), []

    @app.job
    async def note(number: int) -> None:
        ran.append(number)

    with app.inline(), app.batch():
        note.enqueue(0)
        note.options(priority=9).enqueue(99)
    assert ran == [99, 0]


def test_backoff_lets_newer_jobs_pass_a_failing_one() -> None:
    app, ran = App("/shop"), []

    @app.job(max_running=1)
    async def invert(number: int) -> float:
        ran.append(number)
        return 1 / number

    with InMemoryApp(app) as jobs:
        for number in NUMBERS:
            invert.enqueue(number)
        jobs.advance()
    assert ran == [*NUMBERS]
