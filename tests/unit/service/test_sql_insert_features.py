"""An insert by SQL cannot use a new feature before the upgrade is finalized, nor write a schedule."""

from raftq_cluster.backends.api import InboxTask
from raftq_cluster.core import features
from raftq_cluster.core.rules import Feature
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
