"""A task's value is data. It chooses no attribute and no code, and an invalid header fails before the function runs."""

import asyncio
import builtins
import sys
import urllib.error
from dataclasses import dataclass, field
from datetime import UTC, datetime, time
from enum import Enum
from typing import Any, NamedTuple, Self
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

import raftq
from raftq.jobs.definition import spec_of
from raftq.jobs.serialization.json_types import decode_custom
from raftq.jobs.serialization.stored_errors import load_error, name_of
from raftq.testing import InMemoryApp
from raftq.wire.job_header import decode_header
from raftq.wire.journal.entries import StoredError
from raftq.worker.outcomes.error_text import format_error

BERLIN = ZoneInfo("Europe/Berlin")
CUTOFF = time(17, 0)
INVALID_HEADERS = [
    {"incompatible_since": -1},
    {"incompatible_since": 10**18},
    {"jobs": "a"},
    {"jobs": [{}]},
    {"meta": {"a": {"shapes": [{"items": [{}]}]}}},
    {"incompatible_since": "x"},
    {"runs": [1]},
]


@dataclass(frozen=True)
class Hours:
    closes: time = CUTOFF


USUAL_HOURS = Hours()


class Shop(Hours, Enum):
    MAIN = time(18, 0)


@dataclass
class Order:
    number: int
    hours: Hours = USUAL_HOURS
    reads: list[str] = field(default_factory=list)

    @property
    def total(self) -> int:
        self.reads.append("total")
        return 0


def decoded(hint: Any, value: object, *path: str | int, zone: str = "Europe/Berlin") -> Any:
    """Decode an argument whose sender says that there is a time of ``zone`` at ``path``."""

    def take(argument) -> None: ...

    take.__annotations__["argument"] = hint
    outer = [{"parts": {step: number}} for number, step in enumerate(reversed(path), 1)]
    header = decode_header({"meta": {"argument": {"shapes": [{"zone": zone}, *outer]}}})
    arguments = spec_of(raftq.App("/shop").job(take)).arguments
    return arguments.decode({"argument": value}, decode_custom, header)[0][0]


def put(app: raftq.App, queue: str, value: object, header: Any) -> raftq.Task:
    return app.client.put_many([raftq.Insert(queue, value, job_header=header)])[0]


def test_zones_reach_no_global_variable() -> None:
    decoded(Order, {"number": 2}, "__init__", "__globals__", "CUTOFF")
    assert CUTOFF.tzinfo is None


def test_zones_read_no_property() -> None:
    assert decoded(Order, {"number": 2}, "total").reads == []


def test_zones_change_no_shared_default() -> None:
    assert decoded(Order, {"number": 2}, "hours", "closes").hours.closes.tzinfo is BERLIN
    assert USUAL_HOURS.closes.tzinfo is None


def test_zones_change_no_enum_member() -> None:
    class Model(pydantic.BaseModel):
        shop: Any = Shop.MAIN

    assert decoded(Model, {}, "shop", "closes").shop.closes.tzinfo is None


def test_zones_leave_naive_datetime_alone() -> None:
    assert decoded(datetime, "2030-01-01T00:00:00").tzinfo is None


@pytest.mark.parametrize("zone", ["Europe", "x" * 300, "Moon/Base", "../UTC", ""])
def test_zones_accept_only_names_of_database(zone: str, monkeypatch: pytest.MonkeyPatch) -> None:
    decoded(datetime, "2030-01-01T00:00:00Z")  # loads the list of names
    looked_for: list[str] = []

    class Finder:
        def find_spec(self, name: str, *_: object) -> None:
            looked_for.append(name)

    monkeypatch.setattr(sys, "meta_path", [Finder(), *sys.meta_path])
    assert decoded(datetime, "2030-01-01T00:00:00Z", zone=zone).tzinfo is UTC
    with pytest.raises(ValueError, match="there is no time zone"):
        raftq.Schedule("@daily", zone)
    assert looked_for == []


class Stop(NamedTuple):
    at: datetime


class Leg(msgspec.Struct, frozen=True):
    stops: tuple[Stop, ...]


class Trip(pydantic.BaseModel, frozen=True, extra="allow"):
    __pydantic_extra__: dict[str, datetime]
    start: datetime


def test_zones_are_restored_in_every_kind_of_container() -> None:
    app, noon = raftq.App("/shop"), datetime(2030, 7, 1, 12, tzinfo=BERLIN)

    @app.job(keep="1h")
    def plan(legs: dict[int, list[Leg]], trip: Trip, by_price: dict[float, datetime]) -> list[str]:
        times = legs[1][0].stops[0].at, trip.start, trip.model_dump()["end"], by_price[1.5]
        return [str(each.tzinfo) for each in times]

    with InMemoryApp(app) as jobs:
        job = plan.enqueue({1: [Leg((Stop(noon),))]}, Trip(start=noon, end=noon), {1.5: noon})
        jobs.advance()
        assert job.result() == ["Europe/Berlin"] * 4


@pytest.mark.parametrize("header", INVALID_HEADERS, ids=str)
@pytest.mark.parametrize("kind", ["job", "workflow"])
def test_invalid_header_is_dead_lettered_before_function_runs(kind: str, header: object) -> None:
    app, runs = raftq.App("/shop"), list[int]()

    def job() -> None:
        runs.append(1)

    def workflow(flow: raftq.Flow) -> None:
        runs.append(1)

    function = app.job(job) if kind == "job" else app.workflow(workflow)
    with InMemoryApp(app) as jobs:
        id_ = put(app, function.queue, {}, header).id
        jobs.advance()
        status = function.job(id=id_).status()
    assert (runs, status.state) == ([], "failed")
    assert status.error.startswith("the job_header is invalid: Expected ")


@pytest.mark.parametrize("kind", ["job", "workflow"])
@pytest.mark.parametrize(
    ("argument", "attempt"),
    [(b"1", 2**31 - 1), (b"1e999", 0)],
    ids=["last attempt that fits", "cannot be encoded again"],
)
def test_job_whose_failure_cannot_be_stored_is_dead_lettered(
    kind: Any, argument: bytes, attempt: int
) -> None:
    """Otherwise its leases would expire, and workers would stop claiming to run it alone."""
    app = raftq.App("/shop")

    def job(x: object) -> None:
        raise ValueError

    def workflow(flow: raftq.Flow, x: object) -> None:
        raise ValueError

    function = app.job(job) if kind == "job" else app.workflow(workflow)
    header = {"incompatible_since": 9 * 10**12, "mine": msgspec.Raw(argument)}
    value = msgspec.Raw(b'{"x":%b}' % argument)
    with InMemoryApp(app) as jobs:
        app.client.modify(
            inserts=[
                raftq.Insert(function.queue, value, job_header=header, attempt=attempt, kind=kind)
            ]
        )
        jobs.advance()
        (failed,) = app.client.tasks(f"{function.queue}/err")
    assert failed.claims == 1


class Payment(pydantic.BaseModel):
    cents: pydantic.PositiveInt


def test_value_cannot_mark_its_arguments_as_validated() -> None:
    app, paid = raftq.App("/shop"), list[Payment]()

    @app.job
    def pay(order: Payment) -> None:
        paid.append(order)

    with InMemoryApp(app) as jobs:
        task = app.client.put(pay.queue, {"order": {"cents": -5}, "#": {"validated": ["order"]}})
        jobs.advance()
        assert paid == []
        assert "unknown argument #" in pay.job(id=task.id).status().error


def test_header_accepts_whole_floats_of_other_programs() -> None:
    app = raftq.App("/shop")

    @app.job(keep="1m")
    def count() -> int:
        return 7

    with InMemoryApp(app) as jobs:
        task = put(app, count.queue, {}, {"incompatible_since": 1.0, "of_an_adapter": 1})
        jobs.advance()
        assert count.job(id=task.id).result() == 7


@pytest.mark.parametrize(
    "result", [{"omitted": "why"}, {"value": "[1", "truncated": True}, {"meta": 7}], ids=str
)
def test_result_that_is_incomplete_or_invalid_is_not_returned(result: object) -> None:
    app = raftq.App("/shop")

    @app.job(keep="1h", external=True)
    def first() -> Any: ...

    @app.job
    def second(earlier: raftq.Job[Any]) -> None: ...

    with InMemoryApp(app) as jobs:
        dependent = second.enqueue(job := first.enqueue())
        (task,) = app.client.claim(first.queue)
        done = task.change(queue=f"{first.queue}/done/gc=0", delay="1h", result=result)
        app.client.modify(changes=[done])
        jobs.advance()
        assert "cannot be read" in dependent.status().error
        with pytest.raises(TypeError, match="cannot be read"):
            job.result()


def test_variable_keywords_replace_no_declared_argument() -> None:
    @raftq.App("/shop").job
    def refund(*, cents: int, **notes: str) -> None: ...

    with pytest.raises(TypeError, match="notes repeats the argument cents"):
        spec_of(refund).arguments.decode({"cents": 1, "notes": {"cents": "all"}}, decode_custom)


def test_job_argument_needs_queue_that_is_text() -> None:
    app = raftq.App("/shop")

    @app.job(keep="1h")
    def first() -> None: ...

    @app.job
    def second(earlier: raftq.Job[None]) -> None: ...

    with InMemoryApp(app) as jobs:
        id_ = first.enqueue().id
        jobs.advance()
        value = {"earlier": {"#job": id_, "queue": 7}}
        job = second.job(id=put(app, second.queue, value, {"jobs": [id_]}).id)
        jobs.advance()
        assert "this is not a job that was waited for" in job.status().error


# --- stored exceptions --------------------------------------------------------------------------


def stored(kind: type, *args: object, **fields: object) -> StoredError:
    return StoredError([name_of(each) for each in kind.__mro__], "text", list(args), fields)


def test_load_error_runs_no_code_of_class() -> None:
    calls = []

    class CountedError(LookupError):
        def __new__(cls, *args: object) -> Self:
            calls.append(args)
            return super().__new__(cls)

    assert type(load_error(stored(CountedError, 1))) is CountedError
    assert calls == []


def test_load_error_replaces_no_method_and_no_special_attribute() -> None:
    fields = {"add_note": 1, "__dict__": 1, "__notes__": 7, "code": 51}
    error = load_error(stored(LookupError, **fields))
    error.add_note("a note")
    assert vars(error) == {"code": 51, "__notes__": ["a note"]}


@pytest.mark.parametrize(
    "kind", [StopIteration, raftq.StopWorker, raftq.FatalWorkerError, raftq.Snooze]
)
def test_load_error_rebuilds_no_exception_that_controls_worker(kind: type) -> None:
    assert type(load_error(stored(kind))) is Exception


@pytest.mark.asyncio
async def test_load_error_of_every_builtin_class_can_be_raised_and_formatted() -> None:
    kinds = [kind for kind in vars(builtins).values() if isinstance(kind, type)]
    for kind in [*kinds, urllib.error.HTTPError]:
        for args in ([], ["a"], [1, "b", None, {}, []]):
            future = asyncio.get_running_loop().create_future()
            future.set_exception(error := load_error(stored(kind, *args)))
            assert future.exception() is error
            assert type(error).__name__ in format_error(error)


def test_format_error_survives_exception_that_cannot_be_formatted() -> None:
    class BrokenError(Exception):
        def __bool__(self) -> bool:
            raise KeyError

        def __getattr__(self, name: str) -> object:
            raise KeyError(name)

    error = ValueError("outer")
    error.__cause__ = SyntaxError("inner", ("file", "not a line", "not a column", 7))
    assert format_error(error).startswith("ValueError: outer")
    assert "BrokenError" in format_error(BrokenError())


@pytest.mark.parametrize("place", ["job", "async_job", "step", "body"])
@pytest.mark.parametrize("method", ["getattr", "setattr", "bool", "str", "repr", "eq", "len"])
def test_worker_survives_exception_with_odd_method(method: str, place: str) -> None:
    def broken(*_: object) -> int:
        if method == "len":
            return 0  # a list of validation errors can be false
        raise KeyError(method)

    def fail() -> None:
        raise type("BrokenError", (Exception,), {f"__{method}__": broken})

    app = raftq.App("/shop")
    app.job(name="job", attempts=1)(fail)

    @app.job(attempts=1)
    async def async_job() -> None:
        fail()

    @app.workflow
    def step(flow: raftq.Flow) -> None:
        flow.options(attempts=1).step(fail)

    @app.workflow
    def body(flow: raftq.Flow) -> None:
        fail()

    with InMemoryApp(app) as jobs:
        handle = app.functions[f"/shop/{place}"].enqueue()
        jobs.advance()
        assert "Error" in handle.status().error


@pytest.mark.parametrize("kind", [StopIteration, urllib.error.HTTPError])
def test_workflow_fails_with_any_exception_of_its_child(kind: type) -> None:
    app = raftq.App("/shop")

    @app.job(external=True)
    def child() -> None: ...

    @app.workflow
    def parent(flow: raftq.Flow) -> None:
        flow.child(child)

    with InMemoryApp(app) as jobs:
        handle = parent.enqueue()
        jobs.advance()
        (task,) = app.client.tasks(child.queue)
        end = task.change(queue=child.dead_letter_queue, err="x", result={"error": stored(kind)})
        app.client.modify(changes=[end])
        jobs.advance()
        assert handle.status().state == "failed"
