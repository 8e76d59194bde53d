"""Some subscribers may have a copy of a message, so editing it needs more than the permission ``change``."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, restricted

from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.permissions import CHANGE, DELETE, READ

TOPIC = "/shop/raftq-topics/paid"


@pytest.mark.parametrize(("permissions", "is_allowed"), [(CHANGE, False), (CHANGE | DELETE, True)])
def test_modify_needs_delete_to_replace_the_value_of_a_message(
    permissions: int, is_allowed: bool
) -> None:
    table = TaskTable()
    edit = modify(changes=[change(table.insert(TOPIC, value=b"1"), value=b"1000")])
    outcome = table.do(restricted(((TOPIC, READ | permissions),), edit))
    assert isinstance(outcome, Modified) == is_allowed
