"""An argument of the wrong type in a call such as ``modify`` raises an error that names the right type."""

from collections import deque
from dataclasses import fields
from enum import Enum
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftq import App, Insert, MisuseError, Modification, Target, Task, Worker, current_job
from raftq.testing import InMemoryApp, MemoryQueue

TASK = Task(id="t1", version=1, queue="q", at=0)
MISTAKES = [
    ({"inserts": [{"queue": "q"}]}, "inserts must be a list of Insert, but it contains a dict"),
    ({"deletes": ["t1"]}, "deletes must be a list of Task or Target or Delete, but it contains"),
    ({"changes": [TASK]}, r"changes must be a list of Change \(from task.change\), but it"),
    ({"deletes": TASK}, "deletes must be a list of .*, but it is a Task"),
    ({"deletes": None}, "deletes must be a list of .*, but it is a NoneType"),
    *(
        ({field.name: [7]}, f"{field.name} must be a list of")
        for field in fields(Modification)
        if field.name != "doc_leases"  # these are sent as they are, and the node checks them
    ),
]


@pytest.mark.parametrize(("parts", "message"), MISTAKES)
def test_modify_names_the_right_type(parts: dict[str, Any], message: str) -> None:
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=message):
        client.modify(**parts)


def test_modify_accepts_a_generator() -> None:
    with MemoryQueue().client() as client:
        assert len(client.modify(inserts=(Insert("q", n) for n in range(2))).inserted) == 2


def test_modify_accepts_any_object_with_id_and_version() -> None:
    with MemoryQueue().client() as client:
        task = client.put("q")
        row: Any = SimpleNamespace(id=task.id, version=task.version)
        client.modify(depends=[row])
        client.modify(deletes=[row])
        assert not client.tasks("q")


def test_modify_passes_on_the_error_of_a_generator_and_applies_nothing() -> None:
    values: Any = ["a", None]
    with MemoryQueue().client() as client:
        with pytest.raises(AttributeError, match="upper"):
            client.modify(inserts=(Insert("q", value.upper()) for value in values))
        assert not client.tasks("q")


def test_modification_keeps_a_sequence_that_is_filled_later() -> None:
    inserts = deque[Insert]()
    modification = Modification(inserts=inserts)
    inserts.append(Insert("q", 1))
    assert len(modification.inserts) == 1


def test_claim_accepts_the_queue_that_put_accepts() -> None:
    queue: Any = Enum("Queue", {"MAIL": "mail"})["MAIL"]
    with MemoryQueue().client() as client:
        client.put(queue)
        assert [task.queue for task in client.claim(queue)] == ["mail"]


@pytest.mark.parametrize(
    "queues", [["q"], {"q": 1}.keys(), iter(["q"])], ids=["list", "keys", "iterator"]
)
def test_claim_refuses_several_queues_in_one_argument(queues: Any) -> None:
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=r"claim\(\*queues\)"):
        client.claim(queues)


@pytest.mark.parametrize("tasks", [TASK, Target("t1", 1), ["t1"]], ids=["task", "target", "ids"])
def test_renew_names_the_right_type(tasks: Any) -> None:
    message = "tasks must be a list of Task or Target, but it "
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=message):
        client.renew(tasks)


@pytest.mark.parametrize(
    "wrap", [list, iter, lambda rows: rows[0]], ids=["list", "iterator", "alone"]
)
def test_put_many_names_the_right_type(wrap: Any) -> None:
    message = "inserts must be a list of Insert, but it "
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=message):
        client.put_many(wrap([{"queue": "q"}]))


def test_put_many_accepts_any_object_with_the_attributes_of_an_insert() -> None:
    insert = Insert("q", 7)
    row: Any = SimpleNamespace(
        **{name: getattr(insert, name) for name in dir(insert) if not name.startswith("_")}
    )
    with MemoryQueue().client() as client:
        assert [task.value for task in client.put_many([row])] == [7]


@pytest.mark.parametrize("task", [{"id": "t1"}, [TASK]], ids=["dict", "list"])
def test_release_names_the_right_type(task: Any) -> None:
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match="list of Task"):
        client.release(task)


def test_modify_on_success_names_the_right_type_and_accepts_rows() -> None:
    app = App("/shop")

    @app.job(attempts=1, keep="1h")
    async def ship() -> None:
        for parts, message in MISTAKES:
            with pytest.raises(MisuseError, match=message):
                current_job().modify_on_success(Modification(**cast("Any", parts)))
        with pytest.raises(MisuseError, match="expected a Modification, but got a dict"):
            current_job().modify_on_success(cast("Any", {"inserts": []}))
        current_job().modify_on_success(Modification(deletes=[row]))

    with InMemoryApp(app) as jobs:
        task = app.client.put("q")
        row: Any = SimpleNamespace(id=task.id, version=task.version)
        handle = ship.enqueue()
        jobs.advance()
        handle.result()
        assert not app.client.tasks("q")


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["inserts", "changes", "deletes", "depends"])
async def test_worker_names_the_right_type_for_a_returned_modification(name: str) -> None:
    parts: Any = {name: [{"id": "t1"}]}

    async def handle(_: Task) -> Modification:
        return Modification(**parts)

    async with MemoryQueue().async_client() as client:
        task = await client.put("q")
        await Worker(client, "q", handler=handle, max_tasks=1).serve()
        assert f"{name} must be a list of" in (await client.task(task.id)).err
