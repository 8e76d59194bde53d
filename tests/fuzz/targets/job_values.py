"""Fuzz the arguments and headers of jobs and workflows. They must neither execute code nor stop the worker."""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, time
from itertools import product
from typing import Any, Final
from uuid import UUID

import msgspec
import pydantic

import raftq
from raftq.jobs.serialization.stored_errors import load_error, name_of, store_error
from raftq.testing import InMemoryApp
from raftq.wire.job_header import JobHeader
from raftq.wire.journal.entries import StoredError
from tests.fuzz.json_documents import NUMBERS, ODD, TEXTS
from tests.fuzz.source import Source

CUTOFF: Final = time(17, 0)
NOON: Final = "2030-07-01T12:00:00+02:00"
ARGUMENTS: Final = {
    "order": {"id": str(UUID(int=1)), "stops": [{"at": NOON}]},
    "extra": {"at": NOON},
}
ZONES: Final = ("Europe/Berlin", "UTC", "Europe", "Moon/Base", "a.b/c", "", "x" * 300)
PATHS: Final[tuple[list[str | int], ...]] = (
    ["order", "stops", 0, "at"],
    ["order", "hours", "closes"],
    ["order", "total"],
    ["order", "__init__", "__globals__", "CUTOFF"],
    ["extra", "at"],
)
STEPS: Final = (*sorted({step for path in PATHS for step in path}, key=str), "id", "__class__", -1)
FIELDS: Final = (*JobHeader.__struct_fields__, "unknown")
JUNK: Final = tuple(each for each in (*ODD, *NUMBERS, *TEXTS) if not isinstance(each, bytes))
ERROR_FIELDS: Final = ("code", "args", "add_note", "__notes__", "__cause__", "__class__", "lineno")

executed: list[str] = []  # records code that deserialization must not run, but did


class Stop(pydantic.BaseModel):
    at: datetime


@dataclass(frozen=True)
class Hours:
    closes: time = CUTOFF


@dataclass
class Order:
    id: UUID
    stops: list[Stop]
    hours: Hours = Hours()

    @property
    def total(self) -> int:
        executed.append("a property")
        return 0


class ConstructedError(Exception):
    def __init__(self, *args: object) -> None:
        executed.append("a constructor")


def fuzz(data: bytes) -> None:
    """Run some values as jobs and workflows, and rebuild some exceptions."""
    source = Source(data)
    executed.clear()
    _run([_value(source) for _ in range(1 + source.below(6))])
    for _ in range(source.below(8)):
        store_error(load_error(_stored_error(source)))
    assert not executed
    assert (CUTOFF.tzinfo, Order.hours.closes.tzinfo) == (None, None)


def _run(values: list[tuple[dict[str, Any], dict[str, Any]]]) -> None:
    """Run each value as a job and as a workflow. Check that the worker survives, and finishes each task it calls."""
    app = raftq.App("/fuzz")
    calls = list[int]()

    @app.job(keep="1h", attempts=1)
    def job(number: int, order: Order, extra: Any = None) -> None:
        calls.append(number)

    @app.workflow(keep="1h", attempts=1)
    async def workflow(flow: Any, number: int, order: Order, extra: Any = None) -> None:
        await flow.step(calls.append, number)

    with InMemoryApp(app) as jobs:
        calls_to_make = product([*values, (ARGUMENTS, dict[str, Any]())], (job, workflow))
        inserts = [
            raftq.Insert(each.queue, value | {"number": number}, job_header=header)
            for number, ((value, header), each) in enumerate(calls_to_make)
        ]
        ids = [task.id for task in app.client.put_many(inserts)]
        jobs.advance()
        assert len(calls) == len(set(calls))
        assert {len(ids) - 2, len(ids) - 1} <= set(calls)
        for task in app.client.tasks(id=[ids[number] for number in calls]):
            assert task.queue.endswith("/done/gc=0"), task.err


def _value(source: Source) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a value and its job header."""
    header: dict[str, Any] = {}
    for _ in range(source.below(3)):
        header[source.pick(FIELDS)] = source.pick(JUNK)
    for _ in range(source.below(3)):
        path = source.pick(PATHS)[: 1 + source.below(5)]
        path += [source.pick(STEPS) for _ in range(source.below(8) // 3)]
        shapes: list[object] = [{"zone": source.pick(ZONES), "unset": [str(source.pick(STEPS))]}]
        for step in reversed(path[1:]):
            inner = len(shapes)
            other = source.below(6)
            parts = {str(source.pick(STEPS)): other, str(step): inner}
            shapes.append({"parts": parts, "items": [inner], "keys": other})
        meta = {"shapes": shapes, "validated": source.below(4) == 3}
        header["meta"] = {str(path[0]): meta}
    value = dict(ARGUMENTS)
    if source.below(8) == 7:
        value[source.pick(sorted(value))] = source.pick(JUNK)
    return value, header


def _stored_error(source: Source) -> StoredError:
    kinds = (
        ConstructedError,
        SyntaxError,
        UnicodeDecodeError,
        OSError,
        ExceptionGroup,
        StopIteration,
    )
    more = (raftq.Reject, raftq.DependencyError, pydantic.ValidationError, msgspec.ValidationError)
    return StoredError(
        [name_of(source.pick((*kinds, *more))) for _ in range(source.below(3))],
        source.pick(TEXTS),
        [source.pick(JUNK) for _ in range(source.below(6))],
        {source.pick(ERROR_FIELDS): source.pick(JUNK) for _ in range(source.below(3))},
    )


def seeds() -> Iterator[bytes]:
    """Yield random bytes, because every input is valid for this target."""
    for seed in range(8):
        yield random.Random(seed).randbytes(200)
