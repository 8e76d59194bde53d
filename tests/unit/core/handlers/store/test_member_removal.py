"""The owner of a shared limit can remove a member, without any permission on that member."""

from tests.support.state_machine.task_table import TaskTable, change_settings, restricted

from raftq_cluster.core.outcomes import Done
from raftq_cluster.core.permissions import ADMIN

LIMIT, MEMBER = "/shop/partner", "/shop/post"


def test_change_settings_removes_a_member_only_for_the_owner_of_its_limit() -> None:
    table = TaskTable()
    table.configure(LIMIT, shared=True, max_running=1)
    table.configure(MEMBER, uses=LIMIT)
    removal = change_settings(MEMBER, "uses")
    assert table.do(restricted((("/other", ADMIN),), removal)).code == "forbidden"
    assert table.do(restricted(((LIMIT, ADMIN),), removal)) == Done()
    assert table.machine.settings.get(MEMBER).uses is None
