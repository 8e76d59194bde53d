"""A field of a group of options takes no byte unless it is used, so that a later version can add one."""

import msgpack
import msgspec
import pytest
from tests.support.state_machine.task_table import change_settings, configure

from raftq_cluster.codec.checks import check_snapshot
from raftq_cluster.codec.entries import encode_segment
from raftq_cluster.codec.snapshots import decode_chunk, encode_chunk
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.core.handlers.store import uploads
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.structs import Options

INSERT = op.Insert(
    "/q", "a", optional=with_fields((), expires_ms=5), options=op.InsertOptions(("b",))
)
MODIFY = op.Modify(
    None,
    "",
    [INSERT],
    [op.Change("b", 0, options=op.ChangeOptions(cancel="why"))],
    [op.Delete("c", 0, op.DeleteOptions(seen=0))],
    more=op.More(trims=[op.Trim("b", "inbox", 1)]),
)


def written(operation):
    (fields,) = msgpack.unpackb(encode_segment([operation]))
    return fields


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_encode_segment_omits_unused_fields_of_modification(is_uploaded):
    modify = written(uploads.split(MODIFY, "u", 9)[1])[-1] if is_uploaded else written(MODIFY)
    *_, (insert,), (change,), (delete,), _depends, more = modify
    assert [insert[-1], change[-1], delete[-1]] == [
        {"after": ["b"]},
        {"cancel": "why"},
        {"seen": 0},
    ]
    assert [5] in insert
    assert more["trims"] == [["b", "inbox", 1]]
    assert more.keys().isdisjoint(["appends", "posts", "emits"])


def test_encode_segment_omits_unused_settings():
    whole, some = configure("/q", paused=False), change_settings("/q", paused=False)
    assert written(whole) == [op.CONFIGURE, None, "", "/q", {"paused": False}]
    assert written(some) == [op.CHANGE_SETTINGS, None, "", "/q", {"paused": False}, ["paused"]]


def test_snapshot_omits_unused_task_fields_and_settings():
    machine = Machine()
    insert = op.Modify(None, "", [INSERT._replace(options=None)])
    machine.apply(1, 1_000, 1, [[configure("/q", order="fifo"), insert]])
    (records,) = [decode_chunk(encode_chunk(chunk)) for chunk in machine.snapshot()]
    check_snapshot(records)
    assert (snapshot.SETTING, "/q", "fifo") in records
    assert [record[-1][-1] for record in records if record[0] == snapshot.READY] == [(5,)]


@pytest.mark.parametrize("options", Options.__subclasses__(), ids=lambda options: options.__name__)
def test_encode_segment_writes_same_bytes_after_options_get_a_field(options):
    """From 16 declared fields on, msgspec 0.23 writes a longer map header, however few of them are set."""
    later = msgspec.defstruct("Later", [("later", int, 0)], bases=(options,), frozen=True)
    assert encode_segment([op.Withdraw(later())]) == encode_segment([op.Withdraw(options())])
