"""A filter selects the same tasks in the store as among their documents."""

import pytest
from tests.support.state_machine.task_table import START_MS, TaskTable

from raftq.wire.jobs import ActionRequest
from raftq_cluster.backends.task_filter import TaskFilter
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.core.tables.task_logs import NO_LOGS
from raftq_cluster.service.protocol.responses import task_document

# For each field: a value, and the tasks that it selects.
CASES = {
    "group": ("acme", {"grouped"}),
    "err": ("oom", {"retried", "failed", "custom"}),
    "error": ("boom", {"failed", "custom"}),
    "origin": ("/a", {"failed", "custom"}),
    "key_prefix": ("order-", {"keyed"}),
    "since": (START_MS + 1, {"new", "failed", "custom", "done"}),
}
LISTING_ONLY = ("text", "header")


def test_actions_cannot_name_the_fields_that_has_fields_ignores() -> None:
    assert not set(LISTING_ONLY) & set(ActionRequest.__struct_fields__)


@pytest.mark.parametrize("field", [name for name in TaskFilter._fields if name not in LISTING_ONLY])
def test_has_fields_agrees_with_may_select(field: str) -> None:
    table = TaskTable()
    table.insert("/a", "grouped", group="acme")
    table.insert("/a", "keyed", optional=with_fields((), key="order-1"))
    retried, failed, custom, done = [
        table.insert("/a", id_) for id_ in ("retried", "failed", "custom", "done")
    ]
    table.pass_ms(1)
    table.insert("/a", "new")
    table.change(retried, err="no room")
    table.change(failed, queue="/a/err", err="boom")
    table.change(custom, queue="/dead", err="boom")
    table.claim_one("/dead")
    table.change(done, queue="/a/done/gc=0")

    value, expected = CASES[field]
    wanted, tasks = TaskFilter(**{field: value}), table.machine.tasks.values()
    documents = [task_document(it.row(True), with_value=True, now_ms=table.now_ms) for it in tasks]
    assert {task.id for task in tasks if wanted.may_select(task, NO_LOGS)} == expected
    assert {task.id for task in documents if wanted.has_fields(task)} == expected
