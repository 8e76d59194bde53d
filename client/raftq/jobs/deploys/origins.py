"""Tell a subscriber that was deleted from a program from the subscriber of another program with the same path. Pure.

If the other program's workers are down, both look the same: no running code declares the function. So a subscriber's
record describes its program. In doubt, the subscription stays, and ``raftq check`` reports the copies that pile up.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.jobs.definition import JobDefinition, spec_of

# Of each kind, in a record. With fewer names, a subscription is more likely to stay.
MAX_NAMES: Final = 20


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """A subscriber's module, the pools whose workers have declared it, and some names from its program."""

    module: str
    pools: tuple[str, ...]
    functions: tuple[str, ...]
    modules: tuple[str, ...]

    def after(self, old: "Origin | None") -> "Origin":
        """Return this origin, with the pools of the stored one."""
        pools = {*self.pools, *(old.pools if old else ())}
        return replace(self, pools=tuple(sorted(pools)[:MAX_NAMES]))


class Program:
    """All functions that a worker's code declares under one path, and the pools that the worker runs."""

    def __init__(self, functions: Collection[JobDefinition], pools: Iterable[str]) -> None:
        self.names = {function.name for function in functions}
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
        return Origin(
            module=self._module_of[function.name],
            pools=tuple(self._pools),
            functions=tuple(sorted(self._module_of)[:MAX_NAMES]),
            modules=tuple(sorted(set(self._module_of.values()))[:MAX_NAMES]),
        )

    def has_deleted(self, origin: Origin) -> bool:
        """Return whether this is another release of the program that had a subscriber, which this one lacks.

        Two releases have a function in common. So have two programs that import the same library, but each of those
        has a module of its own. A pool that has never declared the subscriber may be deployed separately.
        """
        modules = set(self._module_of.values())
        return (
            not self._pools.isdisjoint(origin.pools)
            and not self._module_of.keys().isdisjoint(origin.functions)
            and (origin.module in modules or modules <= set(origin.modules))
        )
