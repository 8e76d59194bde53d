"""Nothing that a replay compares depends on the order of a set, which differs between processes."""

import asyncio
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pydantic
import pytest
from tests.unit.workflows import generated_sets
from tests.unit.workflows.deploys import deploy

import raftq
from raftq.jobs.serialization.alignment import sort_sets
from raftq.workflows.values import comparable


def compared_parts(path):
    entries = [entry for _, journal in pickle.loads(path.read_bytes()) for entry in journal]
    calls = [(row.name, row.arguments, row.digest) for entry in entries for row in entry.commands]
    return calls, [digest for entry in entries for digest in entry.emitted]


@pytest.mark.slow
def test_generated_workflows_replay_with_another_hash_seed(tmp_path):
    for seed, other in ("14", "41"):
        subprocess.run(
            [sys.executable, "-m", generated_sets.__name__, tmp_path / seed, tmp_path / other],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"PYTHONHASHSEED": seed},
            check=True,
        )
    # A replay tolerates another digest, but may then give a result to a similar call.
    assert compared_parts(tmp_path / "1") == compared_parts(tmp_path / "4")


class Route(pydantic.BaseModel):
    stops: list[int]
    zones: set[int]


# 0 and 8 collide in a small set, so it keeps them in the order of their insertion.
@pytest.mark.parametrize("method", ["step", "enqueue"])
def test_check_ignores_order_of_set_but_not_of_list(app, jobs, method):
    @app.job
    def drive(route: Route) -> None: ...

    def release(stops, zones):
        async def order(flow) -> None:
            await getattr(flow, method)(drive, Route(stops=stops, zones=zones))
            await flow.receive("go")

        return deploy(app, order)

    handle = release([0, 8], [0, 8]).enqueue()
    jobs.advance()
    release([0, 8], [8, 0]).job(id=handle.id).check()
    with pytest.raises(raftq.CodeChanged):
        release([8, 0], [0, 8]).job(id=handle.id).check()


class Written(Route):
    @pydantic.field_serializer("zones")
    def _write(self, zones: set[int]) -> list[int]:
        return sorted(zones)


class Wrapped(pydantic.BaseModel):
    stops: list[int]
    zones: Any

    @pydantic.model_serializer
    def _write(self) -> dict[str, Any]:
        return {"route": [self.stops, list(self.zones)]}


def test_child_gets_its_values_unsorted(app, jobs):
    @app.job
    def drive(route: Any) -> Any:
        return route

    @app.workflow
    async def order(flow) -> Any:
        return await flow.child(drive, Written(stops=[8, 0], zones={2, 10}))

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == {"stops": [8, 0], "zones": [2, 10]}


@pytest.mark.parametrize(("model", "zones"), [(Written, {0, 8}), (Wrapped, {1, 2})])
def test_replay_tells_calls_apart_by_a_list_beside_a_set(app, jobs, model, zones):
    def quote(route) -> list[int]:
        return route.stops

    def release(*legs):
        async def order(flow) -> list[list[int]]:
            calls = [flow.step(quote, model(stops=leg, zones=zones)) for leg in legs]
            quotes = await asyncio.gather(*calls)
            await flow.sleep("1h")
            return quotes

        return deploy(app, order)

    handle = release([0, 8], [8, 0]).enqueue()
    jobs.advance()
    release([8, 0], [0, 8])
    jobs.advance("1h")
    assert handle.result() == [[8, 0], [0, 8]]


def test_comparable_sorts_an_untyped_set_that_a_serializer_has_moved():
    first, second = (Wrapped(stops=[], zones=set(zones)) for zones in ([0, 8], [8, 0]))
    assert first.model_dump() != second.model_dump()
    assert comparable(first) == comparable(second)


def test_comparable_ends_although_an_excluded_field_has_a_cycle():
    class Node(pydantic.BaseModel):
        parent: Any = pydantic.Field(None, exclude=True)

    node = Node()
    node.parent = [node]
    assert comparable(node) == {}


@pytest.mark.parametrize("cache", [[[1], {2}], {"a": [1], "b": {2}}])
def test_sort_sets_tolerates_a_container_that_grows_meanwhile(cache):
    """A step's closure or ``self`` may have a cache that other threads fill."""

    class Growing(list):
        def sort(self, **_):
            cache.append(0) if isinstance(cache, list) else cache.update(c=0)

    cache = cache.copy()
    json = [[1], Growing([2])] if isinstance(cache, list) else {"a": [1], "b": Growing([2])}
    sort_sets(cache, json)
    assert len(cache) == 3


def test_emit_keeps_the_order_that_a_serializer_gives_a_set(app, jobs):
    route = Written(stops=[], zones={1, 2, 10})

    @app.job
    def drive() -> None:
        raftq.current_job().emit(route)

    @app.workflow
    async def order(flow) -> None:
        flow.emit(route)

    handles = [drive.enqueue(), order.enqueue()]
    jobs.advance()
    assert [next(handle.stream()).value["zones"] for handle in handles] == [[1, 2, 10]] * 2


@pytest.mark.parametrize("items", [[0, 8], [8, 0]])
def test_map_begins_a_set_in_one_order_but_returns_it_in_its_own(app, jobs, log, items):
    @app.job
    def echo(item: int) -> int:
        log.append(item)
        return item

    @app.workflow
    def order(flow) -> list[list[int]]:
        first = flow.wait(flow.begin.map(echo, set(items), concurrency=1))
        return [first, flow.map(echo, set(items), concurrency=1)]

    handle = order.enqueue()
    jobs.advance()
    assert log == [0, 8, 0, 8]
    assert handle.result() == [list(set(items))] * 2
