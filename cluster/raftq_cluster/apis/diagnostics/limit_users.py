"""Find the queues that use a shared limit, and the limits that draw on a budget."""

from collections import defaultdict
from collections.abc import Iterable

from raftq_cluster.core.tables.settings import SettingsRow


class LimitUsers:
    """An index of all settings, by the limits and budgets that they name."""

    def __init__(self, settings: Iterable[SettingsRow]) -> None:
        self._members = defaultdict[str, list[str]](list)
        for row in settings:
            for name in filter(None, (row.uses, *row.budget_names)):
                self._members[name].append(row.pattern)

    def members(self, name: str) -> list[str]:
        """Return the queues of a limit, or the limits of a budget."""
        return self._members.get(name, [])

    def queues(self, name: str) -> list[str]:
        """Return all names whose tasks count toward a limit or a budget. A limit can have tasks of its own."""
        members = self.members(name)
        return [name, *members, *[queue for limit in members for queue in self.members(limit)]]
