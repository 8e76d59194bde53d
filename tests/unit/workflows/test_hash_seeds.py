"""Nothing that a replay compares depends on the order of a set, which differs between processes."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pydantic
import pytest
from tests.unit.workflows import generated_sets
from tests.unit.workflows.deploys import deploy

import raftq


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


def test_child_gets_its_lists_in_order_although_a_replay_ignores_it(app, jobs):
    class Written(Route):
        @pydantic.field_serializer("zones")
        def _write(self, zones: set[int]) -> list[int]:
            return list(zones)

    @app.job
    def drive(route: Written) -> list[int]:
        return route.stops

    @app.workflow
    async def order(flow) -> list[int]:
        return await flow.child(drive, Written(stops=[8, 0], zones={1}))

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == [8, 0]


@pytest.mark.parametrize("items", [[0, 8], [8, 0]])
def test_map_of_sync_workflow_has_one_order_for_a_set(app, jobs, items):
    @app.job
    def echo(item: int) -> int:
        return item

    @app.workflow
    def order(flow) -> list[list[int]]:
        begun = flow.begin.map(echo, set(items))
        return [flow.map(echo, set(items)), flow.wait(begun), flow.map(echo, items)]

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == [[0, 8], [0, 8], items]
