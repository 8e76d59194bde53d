"""An insert by SQL cannot use a new feature before the upgrade is finalized, nor write a schedule."""

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.backends.api import InboxTask
from raftq_cluster.core import features
from raftq_cluster.core import operations as op
from raftq_cluster.core.rules import FIRST, NEWEST, Feature
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.sql_inserts import SqlInsertValidator


def test_validate_rejects_field_of_later_log_format(monkeypatch):
    monkeypatch.setattr(features, "FEATURES", [Feature(2, "Keys.", ("OptionalFields.key",))])
    fields = '{"queue": "/q", "id": "t", "key": "k"}'
    row = InboxTask(may_change=True, is_new_id=False, is_json=True, fields=fields, value=b"1")
    validator = SqlInsertValidator(Limits())
    assert validator.validate(row, 1) == "off until you run 'raftq cluster upgrade': Keys."
    assert validator.validate(row, 2).id == "t"


def test_validate_rejects_queue_of_schedules():
    fields = '{"queue": "/shop/raftq-schedules", "id": "t"}'
    row = InboxTask(may_change=True, is_new_id=False, is_json=True, fields=fields, value=b"1")
    assert "reserved for schedules" in str(SqlInsertValidator(Limits()).validate(row, 1))


def enqueue_twice(change, *, kind="job", may_change=True, log_format=NEWEST):
    """Insert two tasks with one key, and change the first in between. Return the queue of each task that remains."""
    table = TaskTable()
    table.machine.rules = log_format
    for id_ in ("old", "new"):
        fields = f'{{"queue": "/q", "id": "{id_}", "key": "k", "kind": "{kind}", "keep_ms": 9000}}'
        row = InboxTask(may_change, is_new_id=False, is_json=True, fields=fields, value=b"{}")
        table.do(op.InsertCommitted([SqlInsertValidator(Limits()).validate(row, log_format)]))
        if id_ == "old":
            table.change(table.task("old"), **change)
    return {task.id: task.queue.name for task in table.machine.tasks.values()}


FAIL = {"queue": "/q/err", "err": "no such address"}
CANCEL = {"options": op.ChangeOptions(cancel="typo")}
DONE = "/q/done/gc=0"


@pytest.mark.parametrize(
    ("change", "options", "expected"),
    [
        (FAIL, {}, {"new": "/q"}),
        (CANCEL, {}, {"old": DONE, "new": "/q"}),
        (FAIL, {"may_change": False}, {"old": "/q/err", "new": "/q/err"}),
        (CANCEL, {"may_change": False}, {"old": DONE, "new": "/q"}),
        ({}, {}, {"old": "/q"}),
        ({}, {"may_change": False}, {"old": "/q"}),
        (FAIL, {"kind": "workflow"}, {"old": "/q/err"}),
        (FAIL, {"log_format": FIRST}, {"old": "/q/err"}),
        (CANCEL, {"log_format": FIRST}, {"old": DONE}),
    ],
)
def test_sql_insert_replaces_failed_or_cancelled_job_as_enqueue_does(change, options, expected):
    assert enqueue_twice(change, **options) == expected
