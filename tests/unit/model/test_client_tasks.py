"""Tasks and the parts of a modification as values."""

import pickle
from dataclasses import dataclass

import msgspec
import pytest

from raftq import Insert, InvalidRequest, Target, Task
from raftq.client.calls import change_document, insert_document
from raftq.model.tasks import with_value
from raftq.wire.formats import decode
from raftq.wire.sizes import MAX_VALUE_BYTES


def task(text: bytes = b'"value":{"n":1}') -> Task:
    return decode(b'{"id":"t1","version":3,"queue":"q","at":9,%b}' % text, Task)


@dataclass
class Mail:
    n: int


def test_task_value_is_decoded_lazily_once():
    found = task()
    assert found.value is found.value
    assert found.value == {"n": 1}


def test_task_value_returns_bytes():
    assert task(b'"value_b64":"AAo="').value == b"\x00\n"


def test_task_value_is_none_when_omitted():
    assert task(b'"claims":0').value is None


def test_value_as_converts_to_type():
    assert task().value_as(Mail) == Mail(1)
    assert task(b'"value_b64":"AAo="').value_as(bytes) == b"\x00\n"


@pytest.mark.parametrize("text", [b'"value":{"n":"x"}', b'"value_b64":"AAo="', b'"claims":0'])
def test_value_as_rejects_mismatched_type(text):
    with pytest.raises(InvalidRequest, match="t1"):
        task(text).value_as(Mail)


def test_task_is_immutable():
    with pytest.raises(AttributeError):
        task().version = 4


def test_task_is_hashable():
    assert len({task(), task()}) == 1


def test_task_is_picklable():
    found = task()
    assert found.value == {"n": 1}
    assert pickle.loads(pickle.dumps(found)) == found
    assert pickle.loads(pickle.dumps(found)).value == {"n": 1}


def test_task_repr_is_short():
    assert repr(task()) == "Task(id='t1', version=3, queue='q', at=9)"


def test_task_delete_and_depend_carry_version():
    assert task().delete()[:2] == task().depend() == Target("t1", 3)


def test_change_document_writes_only_given_fields():
    document = change_document(task().change(err="", priority=0), MAX_VALUE_BYTES)
    assert msgspec.json.decode(msgspec.json.encode(document)) == {
        "id": "t1",
        "version": 3,
        "err": "",
        "priority": 0,
    }
    document = change_document(task().change(value=None, queue="r", attempt=1), MAX_VALUE_BYTES)
    assert msgspec.json.decode(msgspec.json.encode(document)) == {
        "id": "t1",
        "version": 3,
        "value": None,
        "queue": "r",
        "attempt": 1,
    }


@pytest.mark.parametrize(
    "arrivals", [{"at": 1, "delay": 1}, {"at": 1, "lease": 1}, {"delay": 0, "lease": 1}]
)
def test_change_document_rejects_two_arrival_times(arrivals):
    with pytest.raises(InvalidRequest, match="at most one"):
        change_document(task().change(**arrivals), MAX_VALUE_BYTES)


def test_insert_document_rejects_two_arrival_times():
    with pytest.raises(InvalidRequest, match="at most one"):
        insert_document(Insert("q", at=1, delay=0.001), MAX_VALUE_BYTES)


def test_with_value_fills_in_omitted_value():
    bare = task(b'"claims":2')
    assert with_value(bare, task()).value == {"n": 1}
    assert with_value(task(), bare).value == {"n": 1}
