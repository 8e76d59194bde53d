"""What workers contribute to the job history, and the job's fields in log records."""

import logging
from typing import Any

import pytest

import raftq
from raftq.testing import InMemoryApp


def records_of(app: raftq.App, **filters: Any) -> list[raftq.HistoryRecord]:
    return app.client.search_history(**filters).records


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


def test_history_has_results_of_jobs_without_keep() -> None:
    app = raftq.App("/shop")
    results = {"plain": {"n": 1}, "none": None, "large": "é" * 2**20, "opaque": Unprintable()}

    @app.job(attempts=1)
    async def answer(kind: str) -> Any:
        return results[kind]

    with InMemoryApp(app) as jobs:
        for kind in results:
            answer.enqueue(kind)
        jobs.advance()
        found = {it.value["kind"]: it for it in records_of(app, queue=answer.queue)}
    assert {it.state for it in found.values()} == {"finished"}
    assert (found["plain"].result, found["none"].result) == ({"n": 1}, None)
    assert (found["large"].truncated, found["large"].result[:3]) == (("result",), '"éé')
    assert found["opaque"].result is None
    assert found["opaque"].result_omitted


def test_history_option_overrides_default_and_operator_overrides_only_default() -> None:
    app, other = raftq.App("/shop"), raftq.App("/other")
    functions = [
        app.job(name="default")(lambda: 1),
        app.job(name="short", history="1d")(lambda: 1),
        app.job(name="off", history=False)(lambda: 1),
        other.job(name="default")(lambda: 1),
        other.job(name="off", history=False)(lambda: 1),
    ]
    with InMemoryApp(app, other) as jobs:
        app.client.configure("/other/*", history="30d")
        for function in functions:
            function.enqueue()
        jobs.advance()
        days = {it.queue: (it.expires - it.ended) / 86_400_000 for it in records_of(app)}
    assert days == {"/shop/default": 7, "/shop/short": 1, "/other/default": 30}
    with pytest.raises(ValueError, match="at most 400 days"):
        app.job(name="long", history="401d")(lambda: 1)


def test_history_shows_job_that_missed_its_deadline_as_cancelled() -> None:
    app = raftq.App("/shop")
    late = app.job(name="late", expires="1m")(lambda: 1)
    with InMemoryApp(app) as jobs:
        jobs.advance()
        late.enqueue()
        jobs.queue.clock.jump(120_000)
        jobs.advance()
        assert [it.state for it in records_of(app)] == ["cancelled"]


def test_log_records_of_job_have_its_id_function_and_attempt(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app, log = raftq.App("/shop"), logging.getLogger("shop")

    @app.job(attempts=2)
    def flaky() -> None:
        log.warning("working", extra={"job_id": "the program's own"})
        raise OSError

    with InMemoryApp(app) as jobs:
        job = flaky.enqueue()
        jobs.advance("1m")
    log.warning("outside")
    formatter = logging.Formatter("%(raftq_job_id)s %(raftq_function)s %(raftq_attempt)d")
    lines = [formatter.format(it) for it in caplog.records if it.name == "shop"]
    assert lines == [f"{job.id} flaky 1", f"{job.id} flaky 2", "- - 0"]
