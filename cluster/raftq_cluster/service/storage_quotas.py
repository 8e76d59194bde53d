"""Keep one team from filling the store: limit the bytes, tasks and settings of each prefix.

Stored data outlives tokens, and moves between queues under other tokens than the one that inserted it. So it is charged
to its prefix, the first segment of its queue or namespace. Three rules apply on a node with tokens:

- *Share*: a prefix can use 7/8 of the capacity that the other prefixes leave, as in ``quotas``.
- *Reserve*: part of the capacity is kept for operators, whose token has all permissions. They have no share either.
- *Cap*: the tokens file can set a fixed limit for a prefix, which applies to every client.

A prefix over its quota takes no new work. Work in progress may have to grow before it ends, as a workflow's journal does,
so it has *headroom*. Beyond that, only error texts may grow, so that tasks can be dead-lettered, up to a *hard limit*.

Idempotency keys take memory too. They belong to tokens, so each token has a share of them, and operators a reserve.

The node that submits an operation decides, from its own state plus the operations that it has submitted and that are
not applied yet. It does not know those of other nodes. So a quota can be exceeded by what the other nodes have in
flight, which ``max_receiving_bytes`` bounds.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import starmap
from typing import Any, Final, NamedTuple

from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.api import Backend, Load
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused, store_full
from raftq_cluster.core.tables.settings import MAX_PATTERNS
from raftq_cluster.core.tables.usage import Amount, Growth
from raftq_cluster.service.limits import Limits

RESERVE_DIVISOR: Final = 16  # operators have 1/16 of ``max_stored_bytes`` and of ``max_settings``
WARNING_MS: Final = 60_000  # how long the node warns after an operation has met a quota
MIN_KEY_BYTES: Final = 256 * 2**20  # memory that idempotency keys may take on any node
# A token's keys can take as much as is still free, so half. Its workers get three quarters, and always 1/256.
HARD_KEY_RATIO: Final = 3
MIN_KEY_SHARE_DIVISOR: Final = 256
SETTINGS_KINDS: Final = frozenset({op.CONFIGURE, op.CHANGE_SETTINGS})
_NOTHING: Final = Amount()
_NO_CAP: Final = Cap()


class _Level(NamedTuple):
    """How much a prefix may store: as a multiple of the capacity that is still free, and of its cap."""

    share_ratio: int
    cap_factor: float


_QUOTA: Final = _Level(7, 1)  # 7/8 of the capacity
_HEADROOM: Final = _Level(11, 1.5)
_HARD_LIMIT: Final = _Level(15, 2)


class StorageQuotas:
    """The storage quotas of one node. They are off until :meth:`enable` is called."""

    def __init__(self, backend: Backend, limits: Limits) -> None:
        self._backend = backend
        self._limits = limits
        self.max_key_bytes: Final = max(MIN_KEY_BYTES, limits.max_stored_bytes)
        """With this much memory in idempotency keys, the node is full."""
        self._team_key_bytes = self.max_key_bytes - self.max_key_bytes // RESERVE_DIVISOR
        self._is_enabled = False
        self._caps: Mapping[str, Cap] = {}
        # What the operations in flight will add: by prefix, and in total.
        self._pending: dict[str, Amount] = {}
        self._all_pending = _NOTHING
        self._warns_until_ms = 0

    def enable(self, caps: Mapping[str, Cap]) -> None:
        """Turn the quotas on, with these caps by prefix."""
        self._is_enabled, self._caps = True, caps

    def applies_to(self, operations: Sequence[op.Operation]) -> bool:
        """Return whether any of the operations may meet a quota. If not, they need no :meth:`charge`."""
        return self._is_enabled and bool(
            self._caps
            or self.is_tight()
            or 2 * self._backend.load().key_bytes >= self._team_key_bytes
            or any(item[0] in SETTINGS_KINDS for item in operations)
        )

    def warnings(self) -> Iterator[str]:
        """Yield a warning if an operation has recently met a quota. Every token can read it, so it names no prefix."""
        if self._warns_until_ms and self._backend.now_ms() < self._warns_until_ms:
            yield 'a prefix has reached its storage quota; see "Storage quotas" in docs/security.md'

    def is_tight(self) -> bool:
        """Return whether the requests that the node can hold could take a prefix beyond its share."""
        margin = self._limits.max_receiving_bytes
        return any(
            used + margin > _QUOTA.share_ratio * (free - margin)
            for _, _, used, free in self._resources(self._backend.load())
        )

    def charge(self, operation: Any, charged: list[Growth]) -> op.Operation | Refused:
        """Check an operation, and count it as in flight. Pass ``charged`` to :meth:`release` after its outcome.

        Returns:
            The operation, a refusal, or the operation with a ceiling, so that it runs only without growth.
        """
        if (over_key_share := self._over_key_share(operation)) is not None:
            return over_key_share
        growths = self._backend.growth(operation)
        is_operator = bool(growths) and op.header_of(operation).is_operator
        refused = self._refusal(growths, is_operator, _QUOTA)
        if refused is not None:
            self._warns_until_ms = self._backend.now_ms() + WARNING_MS
            if operation[0] in SETTINGS_KINDS or starts_work(operation):
                return refused
            if (hard := self._refusal(growths, is_operator, _HARD_LIMIT)) is not None:
                return hard
            if self._refusal(growths, is_operator, _HEADROOM) is not None:
                operation = forbid_growth(operation, (refused.limit_name, refused.limit))
        for growth in growths:
            self._count(growth, 1)
        charged += growths
        return operation  # type: ignore[no-any-return] # any operation

    def charge_in_order(
        self, operations: Sequence[op.Operation | Refused], charged: list[Growth]
    ) -> list[op.Operation | Refused]:
        """Like :meth:`charge` for each operation, but no new task overtakes a refused one of its group.

        A small task may fit where a large one does not. The retry of both would then store them in the wrong order.
        """
        results: list[op.Operation | Refused] = []
        refusals: dict[tuple[str, str], Refused] = {}  # by queue and group
        for item in operations:
            if isinstance(item, Refused):
                results.append(item)
                continue
            earlier = (
                [refusals[it] for it in _groups_of(item) if it in refusals] if refusals else ()
            )
            result = earlier[0] if earlier else self.charge(item, charged)
            if isinstance(result, Refused):
                refusals |= dict.fromkeys(_groups_of(item), result)
            results.append(result)
        return results

    def release(self, charged: Sequence[Growth]) -> None:
        """Stop counting operations as in flight."""
        for growth in charged:
            self._count(growth, -1)

    def _count(self, growth: Growth, sign: int) -> None:
        self._all_pending = self._all_pending.plus(growth.added, sign)
        pending = self._pending.pop(growth.prefix, _NOTHING).plus(growth.added, sign)
        if pending != _NOTHING:
            self._pending[growth.prefix] = pending

    def _refusal(
        self, growths: Sequence[Growth], is_operator: bool, level: _Level
    ) -> Refused | None:
        for growth in growths:
            added = growth.added.plus(self._pending.get(growth.prefix, _NOTHING))
            refused = self._over_cap(growth, added, level.cap_factor)
            if refused is None and not is_operator:
                refused = self._over_share(growth, added, level.share_ratio)
            if refused is not None:
                return refused
        return None

    def _over_key_share(self, operation: op.Operation) -> Refused | None:
        """Check a token's share of the keys. The state machine's quota is too high for a node with little memory."""
        header = op.Header(*getattr(operation, "header", ()))
        token = header.token
        if not header.key or operation[0] == op.WITHDRAW:
            return None
        load = self._backend.load()
        held = load.key_bytes_by_token.get(token.encode(), 0)
        quota = self._team_key_bytes - load.key_bytes
        if not starts_work(operation):
            quota = max(HARD_KEY_RATIO * quota, self.max_key_bytes // MIN_KEY_SHARE_DIVISOR)
        if held <= quota or header.is_operator:
            return None
        advice = f", and the token {token} has used its quota of it for idempotency keys"
        return store_full("max_stored_bytes", self._limits.max_stored_bytes, advice)

    def _over_cap(self, growth: Growth, added: Amount, factor: float) -> Refused | None:
        cap, total = self._caps.get(growth.prefix, _NO_CAP), growth.stored.plus(added)
        for name, limit, more, amount in (
            ("max_tasks", cap.max_tasks, growth.added.tasks, total.tasks),
            ("max_stored_bytes", cap.max_stored_bytes, growth.added.size_bytes, total.size_bytes),
        ):
            if limit is not None and more and amount > factor * limit:
                return store_full(name, limit, f" for the prefix /{growth.prefix}")
        return None

    def _over_share(self, growth: Growth, added: Amount, ratio: int) -> Refused | None:
        """Check the share and the reserve. ``added`` includes the prefix's operations that are in flight."""
        stored, in_flight = growth.stored, self._all_pending.plus(growth.added)
        advice = f", and the prefix /{growth.prefix} has used its quota of it"
        if growth.added.settings:
            free = growth.free_settings - MAX_PATTERNS // RESERVE_DIVISOR - in_flight.settings
            if stored.settings + added.settings > ratio * free:
                return store_full("max_settings", MAX_PATTERNS, advice)
        if growth.added.size_bytes:
            for name, limit, used, free in self._resources(self._backend.load()):
                # Which of a prefix's values are on disk is not tracked, so it may have all of the memory in use.
                own = min(stored.size_bytes, used) + added.size_bytes
                if own > ratio * (free - in_flight.size_bytes):
                    return store_full(name, limit, advice)
        return None

    def _resources(self, load: Load) -> tuple[tuple[str, int, int, int], ...]:
        """Return for memory and disk: the limit's name and value, the bytes in use, and those free for teams."""
        maximum = min(self._limits.max_stored_bytes, load.max_memory.size_bytes)
        min_free = self._limits.min_disk_free_bytes
        in_memory = load.memory_bytes
        total = in_memory + load.stored_bytes
        return (
            (
                "max_stored_bytes",
                maximum,
                in_memory,
                maximum - maximum // RESERVE_DIVISOR - in_memory,
            ),
            # The operators' reserve on the disk is as large as ``min_disk_free_bytes``.
            ("min_disk_free_bytes", min_free, total, load.disk_room.size_bytes - min_free),
        )


def starts_work(operation: op.Operation) -> bool:
    """Return whether an operation only inserts, has tasks among its inserts, and depends on no task.

    A workflow's entries and signals depend on its task. A Celery worker inserts a doc before it deletes its task.
    """
    fields: Any = operation
    return op.is_new_work(fields) and bool(fields.inserts) and not fields.depends


def _groups_of(operation: op.Operation) -> list[tuple[str, str]]:
    """Return the queue and group of each task with a group that an operation inserts, if it does nothing else."""
    inserts = op.inserts_and_changes(operation)[0] if op.is_new_work(operation) else ()
    return [(insert.queue, insert.group) for insert in starmap(op.Insert, inserts) if insert.group]


def forbid_growth(operation: op.Operation, limit: tuple[str, int]) -> op.Operation:
    """Give a modification a ceiling, so that the state machine refuses it if it would make the stored data larger."""
    return op.with_header(operation, ceilings=(limit,)) if op.can_grow(operation) else operation
