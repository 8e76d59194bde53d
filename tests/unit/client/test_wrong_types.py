"""An argument of the wrong type in ``modify`` or ``claim`` raises an error that names the right type."""

from dataclasses import fields
from typing import Any

import pytest

from raftq import Insert, MisuseError, Modification, Task
from raftq.testing import MemoryQueue

TASK = Task(id="t1", version=1, queue="q", at=0)
MISTAKES = [
    ({"inserts": [{"queue": "q"}]}, "inserts must be a list of Insert, but it contains a dict"),
    ({"deletes": ["t1"]}, "deletes must be a list of Task or Target or Delete, but it contains"),
    ({"changes": [TASK]}, r"changes must be a list of Change \(from task.change\), but it"),
    ({"deletes": TASK}, "deletes must be a list of .*, but it is a Task"),
    *(({field.name: [7]}, f"{field.name} must be a list of") for field in fields(Modification)),
]


@pytest.mark.parametrize(("parts", "message"), MISTAKES)
def test_modify_and_modification_name_the_right_type(parts: dict[str, Any], message: str) -> None:
    with pytest.raises(MisuseError, match=message):
        Modification(**parts)
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=message):
        client.modify(**parts)


def test_modify_accepts_a_generator() -> None:
    with MemoryQueue().client() as client:
        assert len(client.modify(inserts=(Insert("q", n) for n in range(2))).inserted) == 2


def test_claim_refuses_a_list_of_queues() -> None:
    queues: Any = ["q"]
    with MemoryQueue().client() as client, pytest.raises(MisuseError, match=r"claim\(\*queues\)"):
        client.claim(queues)
