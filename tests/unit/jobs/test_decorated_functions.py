"""A decorator below ``@app.job`` or ``@app.workflow`` gets the call that was enqueued."""

from collections.abc import Callable
from datetime import datetime
from functools import wraps
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import Field, validate_call

import raftq
from raftq.jobs.serialization.arguments import Arguments
from raftq.jobs.serialization.json_types import decode_custom, encode_custom
from raftq.testing import InMemoryApp
from raftq.wire.job_header import decode_header

app = raftq.App("/shop")
calls: list[object] = []
CALLS = [
    ((1,), {"tenant": "acme"}),
    ((1, "acme", 5), {}),
    ((), {"number": 1, "tenant": "acme", "limit": 5}),
    ((1,), {"limit": 5}),
]


def recorded(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        calls.append((tuple(it for it in args if not isinstance(it, raftq.Flow)), kwargs))
        return function(*args, **kwargs)

    return wrapper


@app.job
@recorded
def bill(number: int, tenant: str = "public", limit: int = 10) -> None: ...


@app.workflow
@recorded
def audit(flow: raftq.Flow, number: int, tenant: str = "public", limit: int = 10) -> None: ...


@app.job
def follow_up(name: str, args: list[Any], kwargs: dict[str, Any]) -> None:
    raftq.current_job().then(FUNCTIONS[name], *args, **kwargs)


@app.workflow
def parent(flow: raftq.Flow, name: str, args: list[Any], kwargs: dict[str, Any]) -> None:
    flow.child(FUNCTIONS[name], *args, **kwargs)


@app.workflow
@recorded
def again(flow: raftq.Flow, left: int, tenant: str) -> None:
    if left == 2:
        flow.restart(1, tenant=tenant)
    if left == 1:
        flow.restart(left=0, tenant=tenant)


@app.job
@validate_call
def page(number: int, limit: int = Field(10, gt=0)) -> None:
    calls.append((number, limit))


FUNCTIONS: dict[str, Any] = {"bill": bill, "audit": audit}
WAYS: dict[str, Callable[..., object]] = {
    "enqueue": lambda name, args, kwargs: FUNCTIONS[name].enqueue(*args, **kwargs),
    "follow-up": follow_up.enqueue,
    "child": parent.enqueue,
    "schedule": lambda name, args, kwargs: (
        FUNCTIONS[name].options(key="k").schedule("1h", *args, **kwargs)
    ),
}


@pytest.fixture(autouse=True)
def _no_calls():
    calls.clear()


@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.parametrize("way", WAYS)
def test_decorator_gets_call_that_was_enqueued(way, name):
    with InMemoryApp(app) as jobs:
        for args, kwargs in CALLS:
            WAYS[way](name, list(args), kwargs)
            jobs.advance("1h")
    assert calls == CALLS


def test_decorator_gets_call_that_was_enqueued_inline():
    with app.inline():
        for args, kwargs in CALLS:
            WAYS["enqueue"]("bill", args, kwargs)
    assert calls == CALLS


def test_decorator_gets_call_of_each_restart():
    with InMemoryApp(app) as jobs:
        again.enqueue(2, "acme")
        jobs.advance()
    assert calls == [
        ((2, "acme"), {}),
        ((1,), {"tenant": "acme"}),
        ((), {"left": 0, "tenant": "acme"}),
    ]


def test_job_of_other_program_arrives_by_name():
    with InMemoryApp(app) as jobs:
        app.client.put_many([raftq.Insert(bill.queue, {"number": 1, "tenant": "acme"})])
        jobs.advance()
    assert calls == [((), {"number": 1, "tenant": "acme"})]


def test_validate_call_supplies_its_default():
    with app.inline():
        page.enqueue(1)
    assert calls == [(1, 10)]


def test_function_without_decorator_has_no_header():
    with InMemoryApp(app):
        handles = [follow_up.enqueue("bill", [], {}), parent.enqueue("bill", [], {})]
        assert [app.client.task(it.id).job_header for it in handles] == [{}, {}]


@pytest.mark.parametrize(
    ("deployed", "call"),
    [
        (lambda b, a, c: None, ([2, 1], {"c": 3})),
        (lambda a, c, b: None, ([1], {"b": 2, "c": 3})),
        (lambda new=0, a=0, b=0, c=0: None, ([], {"a": 1, "b": 2, "c": 3})),
        (lambda a, *, b, c: None, ([1], {"b": 2, "c": 3})),
        (lambda new=0, c=0, /, a=0, b=0: None, ([0, 3, 1, 2], {})),
    ],
)
def test_decode_binds_by_name_after_deploy(deployed, call):
    old = Arguments(recorded(lambda a, b, c: None))
    value, header = old.encode((1, 2), {"c": 3}, encode_custom, decode_custom)
    assert Arguments(recorded(deployed)).decode(value, decode_custom, decode_header(header)) == call


def test_decode_passes_by_position_what_precedes_var_positional():
    arguments = Arguments(recorded(lambda a, b=2, *rest: None))
    assert arguments.decode({"a": 1, "rest": [3]}, decode_custom) == ([1, 2, 3], {})
    assert arguments.decode({"a": 1, "rest": []}, decode_custom) == ([], {"a": 1})


def test_decode_keeps_zone_of_positional_argument():
    def remind(at: datetime) -> None: ...

    arguments, at = Arguments(recorded(remind)), datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))
    value, header = arguments.encode((at,), {}, encode_custom, decode_custom)
    (decoded,), _ = arguments.decode(value, decode_custom, decode_header(header))
    assert decoded.tzinfo == at.tzinfo


def test_decode_refuses_keyword_for_parameter_that_was_left_out():
    def refund(cents: int = 0, **notes: str) -> None: ...

    with pytest.raises(TypeError, match="notes repeats the argument cents"):
        Arguments(refund).decode({"notes": {"cents": "all"}}, decode_custom)


def test_errors_name_way_out_for_parameter_of_decorator():
    def load(db: int, number: int) -> None: ...

    def connect(db: str | datetime) -> None: ...

    way_out = "write a plain job that calls the decorated function"
    arguments = Arguments(recorded(load))
    with pytest.raises(TypeError, match=way_out):
        arguments.encode((1,), {}, encode_custom, decode_custom)
    with pytest.raises(TypeError, match=way_out):
        bill.enqueue(1, region="eu")
    with pytest.raises(TypeError, match=way_out):
        arguments.decode({"number": 1}, decode_custom)
    with pytest.raises(TypeError, match=way_out):
        Arguments(recorded(connect))
    with pytest.raises(TypeError, match=r"expected one of: name, args, kwargs$"):
        parent.enqueue()  # type: ignore[call-arg]


def test_error_names_way_out_for_marker_that_refuses_inspection():
    """The marker of ``Injected[T]`` in wireup 2.13 (``ioc/types.py``) raises its own error for unknown attributes."""

    class Marker:
        def __getattr__(self, name):
            raise LookupError("injection is not set up")

    def load(db: Annotated[int, Marker()]) -> None: ...

    with pytest.raises(LookupError, match=r"not set up\n.*write a plain job"):
        Arguments(recorded(load))
