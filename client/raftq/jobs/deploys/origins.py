"""Tell a subscriber that was deleted from a program from the subscriber of another program with the same path. Pure.

If the other program's workers are down, both look the same: no running code declares the function. So a subscriber's
record describes its origin. In doubt, the subscription stays until it is abandoned (``subscriptions``).
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.jobs.definition import JobDefinition, spec_of

# Of each kind, in a record. With fewer names, a subscription is more likely to stay.
MAX_NAMES: Final = 20


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """The pools whose workers have declared a subscriber, and some of the functions in its module."""

    pools: tuple[str, ...]
    functions: tuple[str, ...]

    def after(self, old: "Origin | None") -> "Origin":
        """Return this origin, with the pools of the stored one."""
        pools = {*self.pools, *(old.pools if old else ())}
        return replace(self, pools=tuple(sorted(pools)[:MAX_NAMES]))


class Program:
    """All functions that a worker's code declares under one path, and the pools that the worker runs."""

    def __init__(self, functions: Collection[JobDefinition], pools: Iterable[str]) -> None:
        self._module_of = {
            function.name: str(function.__module__)
            for function in functions
            if not spec_of(function).config.is_external
        }
        self._pools = set(pools)

    def origin_of(self, function: JobDefinition) -> Origin | None:
        """Return the origin of one of the functions, if it is a subscriber."""
        config = spec_of(function).config
        if not config.topics or config.is_external:
            return None
        own = self._module_of[function.name]
        names = sorted(name for name, module in self._module_of.items() if module == own)
        return Origin(pools=tuple(self._pools), functions=tuple(names[:MAX_NAMES]))

    def has_deleted(self, origin: Origin) -> bool:
        """Return whether this is another release of the program that had a subscriber, which this one lacks.

        Only a function of the subscriber's own module shows that. Two programs can import the same library, and their
        modules can have equal names. A pool that has never declared the subscriber may be deployed separately.
        """
        return not (
            self._pools.isdisjoint(origin.pools)
            or self._module_of.keys().isdisjoint(origin.functions)
        )
