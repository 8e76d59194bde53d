"""Type hints that use pydantic outside of a model."""

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
import pytest
from pydantic import BaseModel, Field, HttpUrl, PositiveInt

import raftq


class Change(BaseModel):
    kind: Literal["change"] = "change"
    seats: int


class Cancel(BaseModel):
    kind: Literal["cancel"] = "cancel"


@dataclass
class Seats:
    count: PositiveInt
    more: "Seats | None" = None


class Plain(msgspec.Struct):
    count: int


@pytest.mark.parametrize(
    ("hint", "good", "bad"),
    [
        (PositiveInt, 5, -5),
        (Annotated[int, Field(gt=0)], 5, -5),
        (Annotated[int, msgspec.Meta(gt=0)], 5, -5),
        (Annotated[PositiveInt, ["unhashable"]], 5, -5),
        (dict[str, list[PositiveInt]] | None, {"a": [5]}, {"a": [-5]}),
        (Change | Cancel, Cancel(), {"kind": "other"}),
        (Annotated[Change | Cancel, Field(discriminator="kind")], Change(seats=2), {"seats": 2}),
        (Annotated[bytes, Field(max_length=2)], b"\xff\xfe", b"abc"),
        (HttpUrl, HttpUrl("https://example.org/"), "nowhere"),
        (Seats, Seats(5), Seats(-5)),
        (tuple[Plain, Cancel], (Plain(1), Cancel()), 1),
    ],
)
def test_hint_validates_arguments_results_and_signals(app, jobs, hint, good, bad):
    @app.job(keep="1h")
    def echo(value: hint) -> hint:
        return value

    @app.workflow
    async def relay(flow) -> hint:
        return await flow.child(echo, await flow.step(echo, await flow.receive("s", hint)))

    with pytest.raises(TypeError, match="value"):
        echo.enqueue(bad)
    handle = relay.enqueue()
    with pytest.raises(raftq.SignalDropped):
        handle.send("s", bad, wait=1)
    handle.send("s", good, wait=1)
    assert handle.result() == good


def test_job_argument_may_have_pydantic_result(app, jobs):
    @app.job(keep="1h")
    def decide() -> Change | Cancel:
        return Cancel()

    @app.job(keep="1h")
    def apply(
        decisions: list[raftq.Job[Change | Cancel]], _: raftq.Job[PositiveInt] | None = None
    ) -> str:
        return decisions[0].result().kind

    job = apply.enqueue([decide.enqueue()])
    jobs.advance()
    assert job.result() == "cancel"


def test_job_refuses_constraint_that_pydantic_cannot_check(app):
    def mixed(_pair: tuple[Plain, PositiveInt]): ...

    with pytest.raises(TypeError, match="_pair: pydantic cannot"):
        app.job(mixed)
