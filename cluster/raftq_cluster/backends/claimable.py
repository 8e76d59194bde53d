"""Count the claimable tasks for a backend's ``on_ready`` listener after a snapshot has replaced the state."""

from collections.abc import Iterator, Mapping

from raftq_cluster.core.machine import Machine


class Claimable(Mapping[str, int]):
    """The number of claimable tasks by queue. Counted lazily, because there may be very many queues."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def __getitem__(self, name: str) -> int:
        return self._machine.queues[name].claimable_count(self._machine.now_ms)

    def __iter__(self) -> Iterator[str]:
        return iter(self._machine.queues)

    def __len__(self) -> int:
        return len(self._machine.queues)
