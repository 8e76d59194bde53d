"""Each option with each way to start work: it takes effect, or raises an error that names it."""

import asyncio
import inspect
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import raftq
from raftq.client.sync_client import bridge_of
from raftq.jobs.config import JobOptions
from raftq.jobs.functions import JobFunction
from raftq.testing import InMemoryApp
from raftq.workflows.journal import read_journal

NOW = datetime(2030, 1, 1, tzinfo=UTC)
NOW_MS = NOW.timestamp() * 1_000
ENQUEUES = {"enqueue", "batch", "then", "flow.child", "flow.map", "flow.enqueue"}
QUEUED = {*ENQUEUES, "schedule"}
RUNS = {*QUEUED, "flow.step"}
IN_FLOW = {"flow.step", "flow.child", "flow.map", "flow.enqueue"}
WAYS = {
    "@app.job": {*RUNS, "external"},
    "options": {*ENQUEUES, "flow.step", "call"},
    "flow.options": {*IN_FLOW, "flow.receive", "flow.sleep", "flow.compensate"},
}
RETRIES = {
    "attempts": 1,
    "backoff": "1h",
    "retry_on": KeyError,
    "retry_if": lambda error: not isinstance(error, OSError),
    "timeout": "1ms",
}
LIMITS = {
    "max_running": 3,
    "max_running_per_group": 3,
    "rate": "9/s",
    "rate_per_group": "9/s",
    "burst": 1,
    "order": "fifo",
}
PARTNER = raftq.App("/shop").limit("partner")
LLM = raftq.App("/shop").limit("llm", budgets=[raftq.App("/shop").budget("tokens", unit="tokens")])


def undo(_result): ...


def is_stored(field, value):
    return lambda case: getattr(case.task(), field) == value


def is_set(name):
    return lambda case: getattr(case.app.client.settings()[0], name) == LIMITS[name]


def is_not_retried(case):
    return len(case.runs) == 1


def is_interrupted(case):
    return case.runs[-1] == "interrupted"


RETRY_EFFECTS = dict.fromkeys(RETRIES, is_not_retried) | {"timeout": is_interrupted}
# Where the option is written, its name and value, the ways that accept it, and its effect. All other ways raise.
TABLE = [
    *[("@app.job", name, RETRIES[name], RUNS, RETRY_EFFECTS[name]) for name in RETRIES],
    *[("@app.job", name, LIMITS[name], {*QUEUED, "external"}, is_set(name)) for name in LIMITS],
    ("@app.job", "uses", PARTNER, {*QUEUED, "external"}, lambda case: case.app.client.settings()[-1].uses),
    ("@app.job", "cost", lambda _item: {"tokens": 7}, {*ENQUEUES, "external"}, is_stored("cost", {"tokens": 7})),
    ("@app.job", "timezone", "Asia/Tokyo", {"schedule"}, lambda case: case.runs),
    ("@app.job", "external", True, {*QUEUED, "external"}, lambda case: case.task() and not case.runs),
    ("@app.job", "pool", "gpu", QUEUED, lambda case: case.runs),
    # A step begins at once, and its workflow keeps its result.
    ("@app.job", "expires", "1h", WAYS["@app.job"], lambda case: case.is_step or case.task().expires_ms),
    ("@app.job", "keep", "2h", WAYS["@app.job"], lambda case: case.is_step or case.task().keep_ms == 7_200_000),
    ("options", "key", "k", ENQUEUES - {"flow.map"}, is_stored("key", "k")),
    ("options", "replace", True, {"enqueue", "batch", "then"}, lambda case: case.runs),
    ("options", "delay", "1h", ENQUEUES, is_stored("state", "scheduled")),
    ("options", "max_delay", "2m", {"enqueue", "batch", "then"}, lambda case: case.task().at <= NOW_MS + 120_000),
    ("options", "at", NOW.replace(year=2031), ENQUEUES, is_stored("state", "scheduled")),
    ("options", "after", None, ENQUEUES, is_stored("state", "blocked")),
    ("options", "after_any_end", True, ENQUEUES, lambda case: case.runs),
    ("options", "priority", 3, ENQUEUES, is_stored("priority", 3)),
    ("options", "group", "g", ENQUEUES, is_stored("group", "g")),
    ("options", "keep", "2h", ENQUEUES, is_stored("keep_ms", 7_200_000)),
    ("options", "expires", "1h", ENQUEUES, is_stored("expires_ms", 3_600_000)),
    ("options", "history", False, ENQUEUES, is_stored("headers", {"raftq-history": "off"})),
    ("options", "headers", {"order": "7"}, ENQUEUES, is_stored("headers", {"order": "7"})),
    ("options", "connection", "db", {"enqueue", "batch"}, lambda case: case.connections == ["db"]),
    *[("flow.options", name, RETRIES[name], {"flow.step"}, RETRY_EFFECTS[name]) for name in RETRIES],
    ("flow.options", "name", "other", IN_FLOW, lambda case: case.steps()[0] == "other"),
    ("flow.options", "undo", undo, IN_FLOW, lambda case: case.steps()[-1].endswith("undo")),
    ("flow.options", "stream", True, IN_FLOW - {"flow.enqueue"}, lambda case: "word" in case.output()),
    # A wait has nothing to compare, so a whole workflow can use such a copy of its flow.
    ("flow.options", "exact", False, WAYS["flow.options"], lambda case: not case.is_exact()),
]  # fmt: skip


class Case:
    """Starts a job function in one way, with one option. By default, the function fails once and is retried at once."""

    def __init__(self, place, name, value, way):
        self.app, self.runs, self.connections = raftq.App("/shop"), [], []
        self.is_step = way == "flow.step"
        self._name, self._way, self._errors = name, way, []
        self._options = {it: {} for it in WAYS} | {place: {name: value}}

    def task(self):
        (job,) = [it for it in self.app.jobs() if it.function.name == "work"]
        return self.app.client.task(job.id)

    def steps(self):
        return [step.name for step in self._handle.read().steps]

    def output(self):
        return [event.value for event in self._handle.stream()]

    def is_exact(self):
        entries = bridge_of(self.app.client).run(lambda it: read_journal(it, self._handle.id))
        return any(row.inputs for entry in entries for row in entry.commands)

    async def _work(self, _item: object = 0) -> None:
        self.runs.append("began")
        if self._name == "stream":
            (raftq.current_step() if self.is_step else raftq.current_job()).emit("word")
        if self._name == "timeout":
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            self.runs.append("interrupted")
        elif len(self.runs) == 1:
            raise OSError

    def _function(self):
        own = self._options["@app.job"] | ({"external": True} if self._way == "external" else {})
        defaults = {"keep": "1d"} | ({} if "external" in own else {"attempts": 2, "backoff": 0})
        defaults |= {"rate": "9/s"} if self._name == "burst" else {}
        defaults |= {"uses": LLM} if self._name == "cost" else {}
        if self._way == "schedule":
            defaults["schedule"] = "1 9 * * *" if self._name == "timezone" else "1 0 * * *"
        work = self.app.job(name="work", **defaults | own)(self._work)
        options = self._options["options"]
        if self._name == "replace":
            work.options(key="k", delay="1h").enqueue()
            options["key"] = "k"
        if self._name == "max_delay":
            options |= {"key": "k", "replace": True, "delay": "2m"}
            work.options(**options).enqueue()
            self._clock.jump(60_000)
        if self._name.startswith("after"):
            options["after"] = [self.app.job(external=True)(undo).enqueue(None)]
            if self._name == "after_any_end":
                options["after"][0].cancel()
        return work.options(**options)

    async def _start(self, work, flow):
        async def batch():
            async with self.app.batch():
                await work.aenqueue()

        starts = {
            "enqueue": work.aenqueue,
            "external": work.aenqueue,
            "call": work,
            "batch": batch,
            "schedule": lambda: None,
            "then": lambda: raftq.current_job().then(work),
            "flow.step": lambda: flow.step(work, [1]),
            "flow.child": lambda: flow.child(work, [1]),
            "flow.map": lambda: flow.map(work, [[1]], return_exceptions=True),
            "flow.enqueue": lambda: flow.enqueue(work, [1]),
            "flow.receive": lambda: flow.receive("go"),
            "flow.sleep": lambda: flow.sleep(1),
            "flow.compensate": lambda: flow.compensate(),  # noqa: PLW0108 - a job has no flow
        }
        try:
            if inspect.isawaitable(started := starts[self._way]()):
                await started
        except (TypeError, raftq.MisuseError) as error:
            self._errors.append(error)

    def run(self, jobs):
        self._clock = jobs.queue.clock
        work = self._function()

        @self.app.job(attempts=1)
        async def in_job():
            await self._start(work, None)

        @self.app.workflow
        async def in_flow(flow):
            await self._start(work, flow.options(**self._options["flow.options"]))
            await flow.compensate()

        self._handle = (in_flow if self._way.startswith("flow") else in_job).enqueue()
        jobs.advance("1m" if self._way == "schedule" else 0)
        if self._errors:
            raise self._errors[0]


@pytest.mark.parametrize(
    ("row", "way"),
    [
        pytest.param(row, way, id=f"{row[0]}({row[1]})-{way}")
        for row in TABLE
        for way in sorted(WAYS[row[0]])
    ],
)
def test_option_takes_effect_or_raises(row, way, monkeypatch):
    place, name, value, accepting, has_effect = row
    case = Case(place, name, value, way)
    monkeypatch.setattr("raftq.jobs.functions.is_in_memory", lambda _app: False)
    monkeypatch.setattr(
        "raftq.jobs.functions.insert_job",
        lambda connection, *_, **__: case.connections.append(connection),
    )
    with InMemoryApp(case.app, now=NOW) as jobs:
        if way in accepting:
            case.run(jobs)
            assert has_effect(case)
        else:
            named = {"burst": "rate", "max_delay": "replace", "cost": "(cost|uses)"}.get(
                name, name
            )  # which it needs
            with pytest.raises((TypeError, raftq.MisuseError), match=f"{named}="):
                case.run(jobs)


def test_table_has_every_option():
    of_function = {"name", "schedule", "on", "history"}  # these do not concern a single run
    assert {row[:2] for row in TABLE} == {
        *[("@app.job", name) for name in JobOptions.__annotations__.keys() - of_function],
        *[("options", name) for name in [*inspect.signature(JobFunction.options).parameters][1:]],
        *[
            ("flow.options", name)
            for name in [*inspect.signature(raftq.Flow.options).parameters][1:]
        ],
    }


def test_options_refuses_priority_that_the_order_ignores(app):
    with pytest.raises(TypeError, match='remove order="fifo"'):
        app.job(order="fifo")(undo).options(priority=3)


def test_options_with_expires_of_zero_lifts_expiry(app, jobs):
    job = app.job(expires="1m")(undo).options(expires=0).enqueue(1)
    assert app.client.task(job.id).expires_ms == 0


@pytest.mark.parametrize("name", ["attempts", "timeout"])
def test_worker_refuses_options_of_job(app, name):
    app.job(undo)
    with pytest.raises(TypeError, match=f"{name}="):
        app.worker(client="raftq://n1", **{name: 1})


def test_retry_if_of_workflow_is_default_of_its_steps(app, jobs, log):
    def pay():
        log.append("pay")
        raise OSError

    @app.workflow(retry_if=lambda _: False)
    async def order(flow):
        await flow.step(pay)

    order.enqueue()
    jobs.advance("1m")
    assert log == ["pay"]


def test_timeout_is_retried_whatever_retry_on_says(app, jobs):
    @app.job(attempts=2, timeout="1ms", retry_on=KeyError)
    async def hang():
        await asyncio.Event().wait()

    job = hang.enqueue()
    jobs.advance("1m")
    assert (job.status().state, job.status().attempt) == ("failed", 2)


@pytest.mark.parametrize(("keep", "is_new"), [(None, True), ("1h", False)])
def test_key_of_finished_job_deduplicates_only_with_keep(app, jobs, keep, is_new):
    call = app.job(name="call", keep=keep)(lambda: None).options(key="7")
    call.enqueue()
    jobs.advance()
    assert call.enqueue().is_new == is_new


def test_retry_if_that_raises_dead_letters_job(app, jobs):
    @app.job(retry_if=lambda error: error.status >= 500)
    def call():
        raise OSError

    job = call.enqueue()
    jobs.advance()
    assert job.status().state == "failed"
    assert "retry_if has raised AttributeError" in job.status().error


@pytest.mark.parametrize(
    ("setting", "advice"),
    [({"order": "strict"}, "--order priority"), ({"history": 0}, "--history inherit")],
)
def test_worker_warns_about_setting_that_code_lacks(app, jobs, caplog, setting, advice):
    app.client.configure(app.job(undo).queue, **setting)
    jobs.advance()
    assert f"raftq queues set /shop/undo {advice}" in caplog.text
    caplog.clear()
    app.client.configure("/shop/undo", order="priority", history=None)
    jobs.advance()
    assert "raftq queues set" not in caplog.text
