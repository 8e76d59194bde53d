"""A reader without a type hint refuses a value whose JSON string it would take for other data."""

import dataclasses
from datetime import date
from decimal import Decimal
from typing import Any

import pydantic
import pytest

import raftq
from raftq import App
from raftq.testing import InMemoryApp


@dataclasses.dataclass
class Line:
    price: Decimal


class Rounded(pydantic.BaseModel):
    price: Decimal
    scan: bytes = pydantic.Field(default=b"", exclude=True)

    @pydantic.field_serializer("price")
    def as_number(self, price: Decimal) -> float:
        return float(price)


MISREAD = [
    (b"%PDF", "bytes"),
    (Decimal("9.95"), "a Decimal"),
    ({7: 3}, "a key that is not a string"),
    ({"files": [bytearray(b"%PDF")]}, "bytes"),
    ([Line(Decimal(1))], "a Decimal"),
    ({Decimal(1)}, "a Decimal"),
]


@pytest.mark.parametrize(("value", "part"), MISREAD)
def test_argument_without_hint_is_stored_but_not_run(value, part):
    app, got = App("/shop"), list[object]()

    @app.job
    def take(value):
        got.append(value)

    with InMemoryApp(app) as jobs:
        job = take.enqueue(value)
        jobs.advance()
        assert f"the argument value has {part}" in job.status().error
    assert not got


@pytest.mark.parametrize(("value", "part"), MISREAD)
def test_result_without_hint_finishes_the_job_but_is_not_read(value, part):
    app = App("/shop")

    @app.job(keep="1h")
    def render():
        return value

    with app.inline():
        job = render.enqueue()
        assert job.status().state == "finished"
        with pytest.raises(TypeError, match=f"the result has {part}"):
            job.result()


@pytest.mark.parametrize(
    ("value", "json"),
    [
        ((1, date(2030, 1, 15)), [1, "2030-01-15"]),
        (Rounded(price=Decimal("1.5")), {"price": 1.5}),
    ],
)
def test_other_values_without_hint_arrive_as_json_types(value, json):
    app = App("/shop")

    @app.job(keep="1h")
    def echo(value):
        return [value, date.min]

    with app.inline():
        assert echo.enqueue(value).result() == [json, "0001-01-01"]


@pytest.mark.parametrize(("hint", "got"), [(dict[int, Decimal], {7: 3}), (Any, {"7": "3"})])
def test_waiting_job_runs_once_a_deploy_adds_a_hint(hint, got):
    old, new = App("/shop"), App("/shop")

    @old.job(name="take", keep="1h")
    def without_hint(value): ...

    def with_hint(value):
        assert value == got

    with_hint.__annotations__["value"] = hint
    deployed = new.job(name="take", keep="1h")(with_hint)
    with InMemoryApp(new) as jobs:
        old.client = new.client
        enqueued = without_hint.enqueue({7: Decimal(3)})
        jobs.advance()
        assert deployed.job(id=enqueued.id).status().state == "finished"


def test_batch_job_without_hints_refuses_item_and_result():
    app = App("/shop")

    @app.batch_job(size=5, keep="1h")
    def price(items):
        return [Decimal(item) for item in items]

    with app.inline():
        with pytest.raises(TypeError, match="the argument item has bytes"):
            price.enqueue(b"1")
        with pytest.raises(TypeError, match="the result has a Decimal"):
            price.enqueue(1).result()


def test_scheduled_job_without_hint_is_not_run():
    app = App("/shop")

    @app.job
    def take(*values): ...

    with InMemoryApp(app) as jobs:
        take.options(key="a").schedule("1m", b"%PDF")
        jobs.advance("1m")
        assert "the argument values has bytes" in app.client.tasks(take.queue)[0].err


def test_job_argument_needs_a_hint_for_a_result_that_had_none():
    app = App("/shop")

    @app.job(keep="1h")
    def price():
        return Decimal("9.95")

    @app.job(keep="1h")
    def bare(job: raftq.Job): ...  # type: ignore[type-arg]

    @app.job(keep="1h")
    def double(job: raftq.Job[Decimal]) -> Decimal:
        return job.result() * 2

    with app.inline():
        assert double.enqueue(price.enqueue()).result() == Decimal("19.90")
        with pytest.raises(TypeError, match="has a Decimal"):
            bare.enqueue(price.enqueue())
