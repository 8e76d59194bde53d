"""Whatever a client writes into a journal, each reader in the node does linear work, little of it on the event loop.

Work is the number of lines of Python that run, so the speed of the machine does not matter.
"""

import asyncio
import re
import sys
import threading
import tracemalloc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

import pytest
from msgspec import Raw, json
from tests.support.in_process.node import ManualClock, running
from tests.support.in_process.services import ask
from tests.support.samples import bounded

from raftq.wire.journal.entries import signal_timeout
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio

Journal = list[dict[str, Any]]
STEP: Final = ["step", "s", 0]
START: Final = {"t": 1, "in": [["start", {}, "seed"]], "out": [STEP]}
BEYOND_FLOATS: Final = Raw(b"1e999")


async def store_dead_letter(
    service: Any, journal: Journal, value: Any = None, **header: Any
) -> None:
    await ask(service, "configure", pattern="/blog/*", history_ms=10**9)
    await ask(
        service,
        "modify",
        inserts=[{"queue": "/blog/w", "id": "u", "value": value or {}, "job_header": header}],
    )
    appends = [
        {"id": "u", "claims": 0, "position": at, "value": it} for at, it in enumerate(journal)
    ]
    for start in range(0, len(appends), 900):
        await ask(service, "modify", appends=appends[start : start + 900])
    failure = {"id": "u", "version": 0, "queue": "/blog/w/err", "err": "E", "force": True}
    await ask(service, "modify", changes=[failure])


async def report_of(journal: Journal, value: Any = None) -> Any:
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, journal, value)
        return (await ask(node.service, "workflows", id="u")).workflows[0]


READERS: Final[dict[str, Callable[[Any], Awaitable[Any]]]] = {
    "history": partial(ask, verb="search_history", id="u"),
    "timeline": partial(ask, verb="workflows", id="u"),
    "requeue": partial(ask, verb="requeue", ids=["u"], dry_run=True),
    "signal": partial(ask, verb="signal_workflow", id="u", name="a", signal_id="1", wait_ms=1),
    "fork": partial(ask, verb="fork_workflow", id="u", dry_run=True),
    "fork at a step": partial(ask, verb="fork_workflow", id="u", step=2, dry_run=True),
}
# The node's timers run meanwhile, and more often on a slow machine.
READING_CODE: Final = re.compile(r"\.(wire|workflows|jobs|protocol|rows|log_records|task_logs)\b")


class LineCounter:
    """Counts the lines that run, for each thread that starts while it is installed, and for the current one."""

    def __init__(self) -> None:
        self.by_thread = Counter[int]()

    def _trace(self, frame: Any, event: str, _argument: Any) -> Any:
        if event == "call" and not READING_CODE.search(frame.f_globals.get("__name__", "")):
            return None
        self.by_thread[threading.get_ident()] += 1
        return self._trace

    @contextmanager
    def installed(self) -> Iterator[None]:
        here, elsewhere = sys.gettrace(), threading.gettrace()
        sys.settrace(self._trace)
        threading.settrace(self._trace)
        try:
            yield
        finally:
            sys.settrace(here)
            threading.settrace(elsewhere)


async def costs_of(journal: Journal, counter: LineCounter) -> dict[str, int]:
    """Return the lines of each reader, those on the event loop among them, and the bytes of its reply."""
    costs = {}
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, journal)
        for name, read in READERS.items():
            reply = None
            counter.by_thread.clear()
            with counter.installed(), suppress(Refusal):
                reply = await read(node.service)
            costs[f"{name}: lines"] = counter.by_thread.total()
            costs[f"{name}: lines on the loop"] = counter.by_thread[threading.get_ident()]
            costs[f"{name}: bytes"] = len(json.encode(reply))
    return costs


def generated(seed: int, size: int) -> Journal:
    """Return a wide entry and ``size`` narrow ones.

    Quadratic work multiplies these two, or follows a chain of numbers.
    """
    random = Random(seed)

    def parts(at: int) -> list[tuple[str, Any]]:
        number, name = (1, at)[seed % 2], ("a", f"a{at}")[seed // 2 % 2]
        events = [
            ["done", number, 1], ["failed", number, {"classes": [], "text": ""}], ["stopped", number],
            ["retry", number, 1, "E"], ["crashed", number], ["requeued", number], ["cancel"],
            ["redo", [number], "", [], number], ["signal", name, 1, str(at)],
            ["seen", [f"1:a{at}"], [], [], [["replied", 1]]],
        ]  # fmt: skip
        commands = [
            [*STEP, "", "", number], ["workflow", "/w", 0, "", f"{at:x}"], ["job", "/j", 0, "", "", 0, number, 1],
            ["timer", "", 1, signal_timeout(("a",))], ["timer", "timeout", 1],
        ]  # fmt: skip
        return [
            *[("in", [it]) for it in events], *[("out", [it]) for it in commands], ("cancelled", [number]),
            ("waiting", [["a", str(at)]]), ("read", {f"{number} {name}": True}), ("held", {f"{at} a": True}),
            ("worker", "w" * 20), ("read", {f"{at} {name}": "update"}),
            ("replies", {f"{number} {name}": ["replied", 1]}),
        ]  # fmt: skip

    def entry(chosen: list[int], numbers: range) -> dict[str, Any]:
        result: dict[str, Any] = {"t": 1, "out": [STEP]}
        for field, more in [parts(at)[index] for at in numbers for index in chosen]:
            have = result.get(field, type(more)())
            result[field] = have | more if isinstance(more, dict) else have + more
        return result

    wide, narrow = (random.sample(range(len(parts(1))), count) for count in (8, 3))
    return [
        START | {"out": [STEP] * size},
        entry(wide, range(1, size)),
        *[entry(narrow, range(at, at + 1)) for at in range(size, 2 * size)],
        {"t": 1, "in": [["redo", [], ""]]},
    ]


def chain_of_undos(size: int) -> Journal:
    undos = [{"t": 1, "out": [[*STEP, "", "", number]]} for number in range(size)]
    return [*undos, {"t": 1, "in": [["redo", [], "", [], size]]}]


def reopened_waits(size: int) -> Journal:
    waiting = [["a", str(number)] for number in range(size // 2)]
    return [{"t": 1, "waiting": waiting}, *[{"t": 1, "read": {"1 a": True}}] * size]


def long_worker(size: int) -> Journal:
    done = [["done", number + 1] for number in range(size)]
    return [{"t": 1, "worker": "w" * 50 * size, "out": [STEP] * size}, {"t": 1, "in": done}]


SHAPES: Final[dict[str, Callable[[int], Journal]]] = {
    **{it.__name__: it for it in (chain_of_undos, reopened_waits, long_worker)},
    **{f"seed {seed}": partial(generated, seed) for seed in range(bounded(4, 12))},
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
async def test_journal_readers_are_linear(shape: str) -> None:
    counter = LineCounter()
    short, long = [await costs_of(SHAPES[shape](size), counter) for size in (30, 120)]
    assert {name: (short[name], it) for name, it in long.items() if it > 5 * short[name]} == {}


@pytest.mark.slow
async def test_journal_readers_leave_long_journal_to_a_thread() -> None:
    count = 2_500
    entry = {"t": 1, "in": [["signal", "a", 1]] * count, "out": [STEP] * count}
    short, long = [await costs_of(it, LineCounter()) for it in ([START], [START, entry])]
    added = {name: it - short[name] for name, it in long.items() if "loop" in name}
    assert {name: it for name, it in added.items() if it > 2 * count} == {}


async def test_timeline_is_truncated_at_its_budget_of_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq_cluster.apis.workflows.timelines.MAX_ROWS", 3)
    events = [["signal", "a", 1], ["crashed", 1]] * 5
    commands = [
        *[STEP] * 3,
        ["job", "/j", 0, "", "", 0, 1],
        ["timer", "", 9, signal_timeout(("b",))],
    ]
    first = START | {"out": commands, "waiting": [["b"]]}
    report = await report_of([first, {"t": 2, "in": [*events, ["done", 4]]}])
    assert (report.maps[0].slowest, report.signal_waits[0].timer) == (0, 0)
    counts = len(report.steps), len(report.signals), len(report.steps[0].retries)
    assert (counts, report.truncated) == ((3, 3, 3), True)


async def test_timeline_omits_only_values_beyond_its_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.apis.workflows.timelines.MAX_VALUE_BYTES", 100)
    values = ["x" * 60, "y" * 60, True]
    report = await report_of([{"t": 1, "in": [["signal", "a", it] for it in values]}])
    assert [it.value for it in report.signals] == ["x" * 60, "<omitted>", True]
    assert not report.truncated


async def test_number_beyond_floats_spoils_no_other_value() -> None:
    signals = [["signal", "comment", BEYOND_FLOATS], ["signal", "a", None, "1"]]
    entry = {"t": 1, "in": [*signals, ["done", 1, BEYOND_FLOATS]], "read": {"1 a": True}}
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, [START, entry], {"bad": BEYOND_FLOATS, "good": 1})
        (report,) = (await READERS["timeline"](node.service)).workflows
        (record,) = (await READERS["history"](node.service)).records
        assert (await READERS["signal"](node.service)).state == "consumed"
    assert [it.value for it in report.signals] == [inf, None]
    assert (report.steps[0].result, report.truncated) == (inf, False)
    assert report.arguments == {"bad": inf, "good": 1}
    assert (len(record.steps), [it.name for it in record.signals]) == (1, ["comment", "a"])


async def test_timeline_ends_before_an_invalid_entry() -> None:
    report = await report_of([START, {"t": "now"}])
    assert (len(report.steps), report.truncated, report.fork_step) == (1, True, 0)


async def test_post_refuses_value_that_no_workflow_can_decode() -> None:
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, [START])
        with pytest.raises(Refusal, match="out of range") as caught:
            await ask(
                node.service, "modify", posts=[{"id": "u", "name": "a", "value": BEYOND_FLOATS}]
            )
    assert (caught.value.code, caught.value.field) == ("invalid", "posts[0].value")


@pytest.mark.parametrize("limit", ["MAX_READ_BYTES", "MAX_READ_ENTRIES", "_MAX_READ_ITEMS"])
async def test_timeline_reads_only_the_beginning_of_an_overlong_journal(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(f"raftq_cluster.apis.workflows.actions.{limit}", 5)
    report = await report_of([START | {"worker": "w" * 100_000}] * 9)
    assert (0 < len(report.steps) < 9, report.truncated) == (True, True)


async def test_fork_needs_a_step_after_too_many_obstacles() -> None:
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, chain_of_undos(20))
        with pytest.raises(Refusal, match="name the first step"):
            await READERS["fork"](node.service)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["value", "journal"])
async def test_concurrent_reads_decode_no_value(place: str) -> None:
    nested, copies = Raw(json.encode([[]] * 10_000)), 12  # decoded, it takes twenty times as much
    journal = [START | {"out": [["step", "s", nested]]}] * (copies if place == "journal" else 1)
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, journal, {"a": nested}, progress=nested)
        requests = [WorkflowsRequest(id="u")] * (copies if place == "value" else 1)
        tracemalloc.start()
        try:
            await asyncio.gather(*[call(node.service, VERBS["workflows"], it) for it in requests])
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 14 * copies * len(nested)


async def test_reply_beyond_floats_is_infinite():
    entry = {
        "t": 1,
        "in": [["signal", "a", None, "1"]],
        "replies": {"1 a": ["replied", BEYOND_FLOATS]},
    }
    async with running(ManualClock()) as node:
        await store_dead_letter(node.service, [entry])
        (report,) = (await READERS["timeline"](node.service)).workflows
        delivery = await READERS["signal"](node.service)
    assert delivery.reply == report.signals[0].reply == inf
