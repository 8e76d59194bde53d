"""Follow-up jobs with keys: a key conflict does not run the parent again."""

from collections.abc import Iterator
from contextvars import Context
from itertools import product
from typing import Any

import pytest

import raftq
from raftq import App, current_job
from raftq.testing import InMemoryApp

app = App("/keys")
runs: list[str] = []


@app.job
def change(customer: str) -> None:
    runs.append(f"change {customer}")
    current_job().then(index.options(key=customer, delay="1m"), customer)


@app.job(attempts=1)
def index(customer: str) -> None:
    runs.append(f"index {customer}")
    if customer == "odd" and len(runs) == 2:
        raise ValueError(customer)


@app.job
def look(times: int) -> None:
    runs.append(f"look {times}")
    if times > 1:
        look.options(key="look", delay="1h").enqueue(times - 1)


@app.job(keep="1d")
async def look_and_tell(times: int) -> int:
    runs.append(f"look {times}")
    if times > 1:
        current_job().then(look_and_tell.options(key="look", replace=True), times - 1)
    return times


@app.job(attempts=1)
def audit() -> None:
    current_job().then(index.options(key="ada"), "ada")
    current_job().modify_on_success(
        raftq.Modification(inserts=[raftq.Insert("/audit", id="only-once")])
    )


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    runs.clear()
    with InMemoryApp(app) as running:
        yield running


def test_follow_up_with_same_key_runs_once_for_all_parents(jobs: InMemoryApp) -> None:
    for _ in range(3):
        change.enqueue("ada")
    jobs.advance("1h")
    assert sorted(runs) == ["change ada"] * 3 + ["index ada"]


def test_follow_up_replaces_permanently_failed_job_with_its_key(jobs: InMemoryApp) -> None:
    for _ in range(2):
        change.enqueue("odd")
        jobs.advance("1h")
    assert runs == ["change odd", "index odd"] * 2


def test_job_can_enqueue_itself_by_own_key(jobs: InMemoryApp) -> None:
    assert look.options(key="look").enqueue(3).is_new
    jobs.advance("1h")
    assert runs == ["look 3", "look 2"]
    jobs.advance("1d")
    assert runs == ["look 3", "look 2", "look 1"]


def test_follow_up_with_own_key_is_new_job_with_own_result(
    jobs: InMemoryApp,
) -> None:
    job = look_and_tell.options(key="look").enqueue(2)
    jobs.advance()
    assert runs == ["look 2", "look 1"]
    assert (job.result(), look_and_tell.job("look").result()) == (2, 1)


def test_follow_up_raw_insert_with_taken_id_fails_job(jobs: InMemoryApp) -> None:
    app.client.put("/audit", id="only-once")
    audit.enqueue()
    jobs.advance()
    (failed,) = app.client.tasks(audit.dead_letter_queue)
    assert "only-once: exists" in failed.err


def test_modify_on_success_counts_dependencies_toward_request_limit() -> None:
    app, errors = App("/news"), list[str]()

    @app.job
    def newsletter() -> None:
        inserts = [raftq.Insert("/a", after=["x", "y"])] * 334
        try:
            current_job().modify_on_success(raftq.Modification(inserts=inserts))
        except raftq.Reject as error:
            errors.append(str(error))

    with InMemoryApp(app) as jobs:
        newsletter.enqueue()
        jobs.advance()
    assert ["999 others" in it for it in errors] == [True]


@pytest.mark.usefixtures("low_value_limit")
def test_enqueue_inside_job_raises_early_at_request_limit() -> None:
    app, enqueued = App("/news"), list[int]()

    @app.job(external=True)
    def mail(to: str) -> None: ...

    @app.job
    def newsletter(customer: int, text: str) -> None:
        for _ in range(customer):
            try:
                current_job().then(mail, text)
                enqueued[-1] += 1
            except raftq.Reject:
                break
        with pytest.raises(raftq.Reject, match="999 others"):
            current_job().modify_on_success(
                raftq.Modification(inserts=[raftq.Insert("/a", 1)] * 999)
            )

    with InMemoryApp(app) as jobs:
        for text in ("short", "x" * 250_000):
            enqueued.append(0)
            newsletter.enqueue(1_001, text)
            jobs.advance()
    assert enqueued == [999, 15]


def test_follow_up_with_own_key_waits_for_dependencies() -> None:
    app, ran = App("/rounds"), list[str]()

    @app.job
    def fetch() -> None:
        ran.append("fetch")

    @app.job
    def poll(is_first: bool) -> None:
        ran.append("poll")
        if is_first:
            other = current_job().then(fetch.options(delay="1h"))
            current_job().then(poll.options(key="a", after=[other]), False)

    with InMemoryApp(app) as jobs:
        poll.options(key="a").enqueue(True)
        jobs.advance("2h")
    assert ran == ["poll", "fetch", "poll"]


def test_follow_up_accepts_job_retained_by_option() -> None:
    app, results = App("/relay"), list[int]()

    @app.job
    def fetch() -> int:
        return 7

    @app.job
    def show(fetched: raftq.Job[int]) -> None:
        results.append(fetched.result())

    @app.job
    def relay(fetched: raftq.Job[int]) -> None:
        current_job().then(show, fetched)

    with InMemoryApp(app) as jobs:
        relay.enqueue(fetch.options(keep="1h").enqueue())
        jobs.advance()
    assert results == [7]


def test_follow_ups_stay_atomic_if_a_key_is_in_use() -> None:
    app, log = App("/shop"), []

    @app.job(keep="1d")
    def render(page: int) -> int:
        log.append(page)
        return page

    @app.job
    def bind(pages: list[raftq.Job[int]]) -> None:
        log.append([page.result() for page in pages])

    @app.job(attempts=1)
    def book(is_stale: bool) -> None:
        job = current_job()
        job.then(render.options(key="cover"), 2)
        job.then(bind, [job.then(render.options(key="cover"), 3), job.then(render, 4)])
        if is_stale:
            job.modify_on_success(raftq.Modification(inserts=[raftq.Insert("/x", id="taken")]))

    with InMemoryApp(app) as jobs:
        app.client.put("/x", id="taken")
        render.options(key="cover").enqueue(1)
        for is_stale, expected in ((True, [1]), (False, [1, 4, [1, 4]])):
            book.enqueue(is_stale)
            jobs.advance("1m")
            assert log == expected


def test_follow_up_with_own_key_runs_if_the_key_of_another_is_in_use() -> None:
    app, log = App("/shop"), []

    @app.job(keep="1d")
    def note(text: str) -> None:
        log.append(text)

    @app.job
    def crawl(page: int) -> None:
        job = current_job()
        log.append(page)
        if page == 1:
            others = [job.then(crawl.options(key="own"), 2), job.then(note.options(key="k"), "new")]
            job.then(note.options(after=others), "last")

    with InMemoryApp(app) as jobs:
        note.options(key="k").enqueue("old")
        jobs.advance()
        crawl.options(key="own").enqueue(1)
        jobs.advance("1m")
    assert log == ["old", 1, 2, "last"]


def by_then(function, number):
    return raftq.current_jobs()[0].then(function, number)


def in_batch(function, number):
    with function.app.batch():
        return function.enqueue(number)


WAYS = {
    "enqueue": lambda function, number: function.enqueue(number),
    "then": by_then,
    "batch": in_batch,
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_batch_job", [False, True])
@pytest.mark.parametrize(
    ("keep", "first", "again", "outcome"),
    [
        ("1d", {}, {}, "dropped"),
        (None, {"keep": "1d"}, {}, "dropped"),
        ("1d", {}, {"delay": "1s"}, "warned"),
        ("1d", {}, {"replace": True, "delay": "1s"}, "follows"),
        ("1d", {"keep": 0}, {}, "follows"),
        (None, {}, {"delay": "1s"}, "follows"),
    ],
)
def test_own_key_is_a_duplicate_with_keep(caplog, way, is_batch_job, keep, first, again, outcome):
    app, ran, handles = App("/crawl"), [], []

    def fetch(number: int) -> None:
        ran.append(number)
        if len(ran) == 1:
            handles.append(WAYS[way](function.options(key="home", **again), number))

    def fetch_all(numbers: list[int]) -> None:
        fetch(*numbers)

    function = (
        app.batch_job(size=1, keep=keep)(fetch_all) if is_batch_job else app.job(keep=keep)(fetch)
    )
    with InMemoryApp(app) as jobs:
        job = function.options(key="home", **first).enqueue(1)
        jobs.advance("1m")
        assert ran == ([1, 1] if outcome == "follows" else [1])
        if outcome != "follows":
            assert [(it.id, it.is_new) for it in handles] == [(job.id, False)]
    assert ("replace=True" in caplog.text) == (outcome == "warned")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("step", "warnings"), [(0, 0), (1, 2)])
def test_own_key_with_other_arguments_warns_once_for_each_function(caplog, way, step, warnings):
    app = App("/sync")

    def read(cursor: tuple[str, Any]) -> None:
        job = current_job()
        cursor[1]["page"] += step  # in place, which must not hide the difference
        WAYS[way](app.functions[job.task.queue].options(key=job.task.key), cursor)

    functions = [app.job(name=name, keep="1d")(read) for name in ("users", "orders")]
    with InMemoryApp(app) as jobs:
        for function, key in product(functions, ["acme", "beta"]):
            job = function.options(key=key).enqueue(("all", {"page": 1}))
            jobs.advance()
            assert job.result() is None
    assert caplog.text.count("replace=True") == warnings


def replace_as_another_caller(function, *args):
    return Context().run(function.options(key="k", replace=True).enqueue, *args)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_batch_job", [False, True])
@pytest.mark.parametrize("keep", [None, "1h"])
def test_own_key_does_not_delete_replacement_of_another_caller(way, is_batch_job, keep):
    app = App("/feeds")
    polled = []

    def poll(url: str) -> None:
        polled.append(url)
        if len(polled) == 2:
            replace_as_another_caller(function, "new")
        WAYS[way](function.options(key="k", delay="1m", replace=True), url)

    def poll_all(urls: list[str]) -> None:
        poll(*urls)

    function = (
        app.batch_job(size=1, keep=keep)(poll_all) if is_batch_job else app.job(keep=keep)(poll)
    )
    with InMemoryApp(app) as jobs:
        function.options(key="k").enqueue("old")
        jobs.advance("150s")
    assert polled == ["old", "old", "new", "new"]


@pytest.mark.parametrize(("is_replaced", "expected"), [(False, "last"), (True, "new")])
def test_dependent_of_own_key_gets_result_of_the_job_that_follows(is_replaced, expected):
    app = App("/feeds")
    results = []

    @app.job
    def show(page: raftq.Job[str]) -> None:
        results.append(page.result())

    @app.job(keep="1h")
    def poll(url: str) -> str:
        if url == "old":
            job = current_job()
            successor = poll.options(key="k", replace=True)
            job.then(successor, "first")
            job.then(show, job.then(successor, "last"))
            if is_replaced:
                replace_as_another_caller(poll, "new")
        return url

    with InMemoryApp(app) as jobs:
        poll.options(key="k").enqueue("old")
        jobs.advance("1m")
    assert results == [expected]


def test_follow_up_can_take_the_result_of_a_duplicate_of_its_parent() -> None:
    app, results = App("/crawl"), []

    @app.job
    def show(page: raftq.Job[int]) -> None:
        results.append(page.result())

    @app.job(keep="1d", attempts=1)
    def fetch(number: int) -> int:
        job = current_job()
        if number == 1:
            job.then(show, job.then(fetch.options(key="home"), 2))
            with pytest.raises(raftq.InvalidRequest, match="group"):
                job.then(fetch.options(key="home", group="other"), 3)
        return number

    with InMemoryApp(app) as jobs:
        fetch.options(key="home", group="acme").enqueue(1)
        jobs.advance()
    assert results == [1]


def test_flow_enqueue_of_own_key_is_a_duplicate() -> None:
    app, ran = App("/crawl"), []

    @app.workflow
    def fetch(flow: raftq.Flow, number: int) -> None:
        flow.step(lambda: ran.append(number))
        if number == 1:
            flow.enqueue(fetch.options(key="home"), 2)

    with InMemoryApp(app) as jobs:
        job = fetch.options(key="home").enqueue(1)
        jobs.advance("1m")
        assert (ran, job.result()) == ([1], None)
