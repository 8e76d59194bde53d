"""A dict with keys that JSON cannot tell apart is refused on each path, instead of losing an entry."""

import dataclasses
from collections import Counter
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pydantic
import pytest

import raftq
from raftq import App, InvalidRequest, JobFailed
from raftq.jobs.history import result_for_history
from raftq.postgres import insert
from raftq.testing import InMemoryApp

EQUAL = {1: "a", "1": "b"}
ERROR = "two keys"


@dataclasses.dataclass
class Holder:
    counts: Any


class Model(pydantic.BaseModel):
    counts: Any


PLAIN = [EQUAL, [{"a": EQUAL}], Holder(Counter([1, "1"])), {UUID(int=1): 1, str(UUID(int=1)): 2}]
WRITES: dict[str, Callable[[raftq.Client, raftq.Task], object]] = {
    "change": lambda client, task: client.modify(changes=[task.change(value=EQUAL)]),
    "result": lambda client, task: client.modify(deletes=[task.delete(result={"value": EQUAL})]),
    "doc": lambda client, _: client.modify(doc_inserts=[raftq.DocInsert("/docs", "a", EQUAL)]),
    "signal": lambda client, task: client.workflows.signal("go", EQUAL, id=task.id),
    "SQL": lambda _client, _task: insert(object(), "/plain", EQUAL),
}


@pytest.fixture
def app():
    with InMemoryApp(app := App("/shop")):
        yield app


@pytest.mark.parametrize("value", PLAIN)
def test_put_refuses_equal_keys(app, value):
    with pytest.raises(InvalidRequest, match=ERROR):
        app.client.put("/plain", value)


def test_put_accepts_other_keys_and_keeps_their_order(app):
    value = app.client.put("/plain", {2: "a", "1": {2: "b"}, "big": 2**70}).value
    assert [*value.items()] == [("2", "a"), ("1", {"2": "b"}), ("big", 2**70)]


@pytest.mark.parametrize("write", WRITES)
def test_other_writes_refuse_equal_keys(app, write):
    task = app.client.put("/plain", 1)
    with pytest.raises(InvalidRequest, match=ERROR):
        WRITES[write](app.client, task)


@pytest.mark.parametrize("value", [*PLAIN, Model(counts=EQUAL)])
def test_typed_paths_refuse_equal_keys(app, value):
    runs = []

    @app.job(keep="1h")
    def count(argument: Any = None) -> Any:
        job = raftq.current_job()
        with pytest.raises(TypeError, match=ERROR):
            job.emit(value)
        with pytest.raises(TypeError, match=ERROR):
            job.progress = value
        runs.append(argument)
        return value

    @app.workflow
    def order(flow) -> None:
        with pytest.raises(TypeError, match=ERROR):
            flow.progress = value

    with InMemoryApp(app) as jobs:
        with pytest.raises(TypeError, match=ERROR):
            count.enqueue(value)
        job, workflow = count.enqueue(), order.enqueue()
        with pytest.raises(TypeError, match=ERROR):
            workflow.send("go", value)
        jobs.advance("1m")
        workflow.result()
        with pytest.raises(JobFailed, match=f"the function has run.*{ERROR}"):
            job.result()
    assert runs == [None]
    assert ERROR in str(result_for_history(value)["omitted"])
