"""The settings and group pauses of an app leave its topics alone."""

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Done
from raftq_cluster.core.restore import restore
from raftq_cluster.core.rules import TOPICS_BY_NAME
from raftq_cluster.core.tables.settings import SettingsRow

TOPIC = "/shop/raftq-topics/paid"
NEW, OLD = TOPICS_BY_NAME.log_format, TOPICS_BY_NAME.log_format - 1


def with_messages(rules: int = NEW) -> TaskTable:
    table = TaskTable()
    table.machine.set_rules(rules)
    for _ in range(3):
        table.insert(TOPIC, group="acme")
    return table


def test_topic_inherits_only_pause_capacity_and_history_from_its_app() -> None:
    table = with_messages()
    table.configure("/shop/*", order="strict", rate="1/h", max_tasks=9, history_ms=5, paused=True)
    expected = SettingsRow(paused=True, max_tasks=9, history_ms=5)
    assert table.machine.queues[TOPIC].effective == expected


@pytest.mark.parametrize("pattern", [TOPIC, "/shop/raftq-topics/*", "/shop/raftq-topics*"])
def test_topic_obeys_settings_that_name_topics(pattern: str) -> None:
    table = with_messages()
    table.configure("/shop/*", order="strict")
    table.configure(pattern, max_running=2)
    assert len(table.claim(TOPIC, limit=9)) == 2


@pytest.mark.parametrize("setting", [{"order": "strict"}, {"rate_per_group": "1/h"}], ids=str)
def test_upgrade_frees_waiting_messages_alike_on_restored_replica(setting: dict[str, str]) -> None:
    table = with_messages(OLD)
    table.configure("/shop/*", **setting)
    assert len(table.claim(TOPIC, limit=9)) == 1
    table.machine.set_rules(NEW)
    replica = TaskTable()
    replica.machine = restore(table.machine.snapshot(), NEW)
    for each in (table, replica):
        each.entry(op.Tick())
        assert len(each.claim(TOPIC, limit=9)) == 2


@pytest.mark.parametrize(("rules", "claimable"), [(NEW, 3), (OLD, 1)])
def test_import_that_empties_the_store_keeps_the_rule_in_force(rules: int, claimable: int) -> None:
    table = with_messages(rules)
    table.do(op.Import("replace", "file"))
    table.do(op.Import("abandon", "file"))
    table.configure("/shop/*", max_running=1)
    for _ in range(3):
        table.insert(TOPIC)
    assert len(table.claim(TOPIC, limit=9)) == claimable


@pytest.mark.parametrize(
    ("rules", "path", "claimable"),
    [
        (NEW, "/shop/*", 3),
        (NEW, "/shop/raftq-topics/*", 0),
        (NEW, TOPIC, 0),
        (OLD, "/shop/*", 0),
    ],
)
def test_pause_group_reaches_topics_only_by_name(rules: int, path: str, claimable: int) -> None:
    table = with_messages(rules)
    table.insert("/shop/order", group="acme")
    assert table.do(op.PauseGroup(None, path, "acme", True, is_path=True)) == Done()
    assert len(table.claim(TOPIC, limit=9)) == claimable
