"""Sets are sorted only to compare values. Whatever is stored or delivered is the encoder's own output."""

import json
from random import Random
from typing import Any

import pydantic
import pytest
from tests.unit.workflows.generated_sets import WORDS, ReversedDict, generate

import raftq
from raftq.jobs.serialization.json_types import encode

ask = raftq.Signal("ask", Any, reply=Any)


class ReversedList(pydantic.BaseModel):
    values: list[Any]

    @pydantic.field_serializer("values")
    def _write(self, values: list[Any]) -> list[Any]:
        return values[::-1]


class Ascending(pydantic.BaseModel):
    values: set[int]

    @pydantic.field_serializer("values")
    def _write(self, values: set[int]) -> list[int]:
        return sorted(values)


class Parcel(pydantic.BaseModel):
    parts: list[Any]


def misleading_value(random):
    """Return a value whose serializers write lists where its sets are, and give sets an order of their own."""
    route = random.sample(WORDS, 4)
    parts = [
        ReversedDict(values={"tags": set(route), "route": route}),
        ReversedDict(values={1: set(route), 2: route}),
        ReversedList(values=[set(route), route]),
        Ascending(values=random.sample(range(20), 5)),
    ]
    return Parcel(parts=[generate(random), *random.sample(parts, 2)])


@pytest.mark.parametrize("seed", range(12))
def test_generated_values_arrive_as_the_encoder_has_written_them(app, jobs, seed):
    value = misleading_value(Random(seed))
    expected = json.dumps(encode(value, "value"))
    seen = {}

    @app.job
    def note(path: str, argument: Any) -> Any:
        seen[path] = argument
        raftq.current_job().emit(value)
        return value

    def fetch() -> Any:
        return value

    def fail() -> None:
        raise ValueError(value)

    @app.workflow
    async def order(flow, argument: Any) -> Any:
        seen["workflow's argument"] = argument
        flow.emit(value)
        seen["step's result"] = await flow.step(fetch)
        seen["child's result"] = await flow.child(note, "child's argument", value)
        await flow.enqueue(note, "enqueued argument", value)
        try:
            await flow.options(attempts=1).step(fail)
        except ValueError as error:
            (seen["step's error"],) = error.args
        seen["signal"] = await flow.receive("go")
        request = await flow.receive(ask)
        seen["update"] = request.value
        request.reply(value)
        return value

    workflow, job = order.enqueue(value), note.options(keep="1h").enqueue("job's argument", value)
    workflow.send("go", value)
    seen["reply"] = workflow.update(ask, value)
    jobs.advance()
    for name, handle in {"workflow": workflow, "job": job}.items():
        seen[f"{name}'s result"] = handle.result()
        seen[f"{name}'s chunk"] = next(handle.stream()).value
    assert len(seen) == 14
    assert [path for path, arrived in seen.items() if json.dumps(arrived) != expected] == []


@pydantic.dataclasses.dataclass
class Aliased:
    zones: set[int] = pydantic.Field(alias="allZones")


class Moved(pydantic.BaseModel):
    zones: set[int]

    @pydantic.model_serializer
    def _write(self) -> dict[str, Any]:
        return {"all": [list(self.zones)]}


# 0 and 8 collide in a small set, so it keeps them in the order of their insertion.
@pytest.mark.parametrize(
    "make", [lambda zones: Aliased(allZones=zones), lambda zones: Moved(zones=zones)]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_update_is_a_retry_if_only_the_order_of_a_moved_set_differs(app, jobs, make, restarts):
    @app.workflow
    def counter(flow, count: int = 0) -> None:
        while True:
            flow.receive(ask).reply(count := count + 1)
            if restarts:
                flow.restart(count)

    handle = counter.enqueue()
    for zones in ([0, 8], [8, 0]):
        assert handle.update(ask, Parcel(parts=[make(zones)]), id="a") == 1
    with pytest.raises(raftq.SignalConflict):
        handle.update(ask, Parcel(parts=[make([0, 9])]), id="a")
