"""State machines with one bug each, for tests that must find it: what a node could be if it were wrong.

plant(group["n2"].applier, "loses a key")
"""

from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Final

from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import MODIFY, Insert, Modify
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.idempotency import IdempotencyTable
from raftq_cluster.core.tables.prng import Prng
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.timers import Timers


class _ForgetfulKeys(IdempotencyTable):
    """Does not remember."""

    def add(self, *_record: Any, **_more: Any) -> None:
        return


class _OtherSeeds(Prng):
    """Chooses the one behind the chosen one."""

    __slots__ = ()

    def below(self, bound: int) -> int:
        return (super().below(bound) + 1) % bound


class _SleepyCalendar(Timers):
    """Lets the last of those that arrive together arrive never."""

    __slots__ = ()

    def arrivals(self, now_ms: int, limit: int) -> Iterator[Task]:
        arrived = list(super().arrivals(now_ms, limit))
        yield from arrived[:-1]


class _Deaf(Machine):
    """Says of every modification that it is done, and does nothing."""

    handlers: ClassVar = {**Machine.handlers, MODIFY: lambda _state, _operation: Modified((), ())}


def _modify_carelessly(state: State, operation: Any) -> Any:
    modify = Modify(*operation)  # a plain tuple, where it was decoded
    inserts = [Insert(*insert) for insert in modify.inserts]
    wrong = tuple(insert._replace(value=insert.value[::-1]) for insert in inserts)
    return Machine.handlers[MODIFY](state, modify._replace(inserts=wrong))


class _Careless(Machine):
    """Keeps another value than it was given, of the same length."""

    handlers: ClassVar = {**Machine.handlers, MODIFY: _modify_carelessly}


def _with(name: str, part: type) -> Callable[[], Machine]:
    def make() -> Machine:
        machine = Machine()
        setattr(machine, name, part())
        return machine

    return make


_MACHINES: Final[dict[str, Callable[[], Machine]]] = {
    "loses a key": _with("keys", _ForgetfulKeys),
    "chooses another task": _with("prng", _OtherSeeds),
    "skips an expiry": _with("timers", _SleepyCalendar),
    "does not modify": _Deaf,
    "keeps a wrong value": _Careless,
}


def planted(bug: str) -> Machine:
    """Make an empty machine with this bug."""
    return _MACHINES[bug]()


def plant(applier: Applier, bug: str) -> None:
    """Let a node without tasks go on with such a machine: only the bug tells it from the others."""
    machine = planted(bug)
    machine.applied_hash = applier.machine.applied_hash
    applier.machine = machine
