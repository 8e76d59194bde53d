"""Refuse an operation that would take the store or a prefix beyond a storage limit.

The *store* is all tasks, docs and task logs. A *prefix* is the first segment of a queue's or namespace's name.

Limits come with the operation (``RequestHeader.ceilings``), because they depend on a node's memory, disk and tokens
file. The state machine compares them with the usage at the moment when the operation is applied. So requests in flight
cannot together exceed a limit, whichever nodes they went to. An operation that adds nothing is never refused.

New work is refused at a limit. Work in progress may use some headroom beyond the limit, so that it can finish. An
operation's *level* says how much of the headroom it may use (see ``growth``). There are three kinds of limits:

- The store limit applies to all data. It is ``StoreLimit.full_at``, and its headroom is ``StoreLimit.headroom``.
- A share applies to one prefix. It is 7/8 of the space that is neither used by other prefixes nor reserved for
  operators. Its headroom is another 1/16 of that space. Operators are exempt.
- A cap (``PrefixCap``) applies to one prefix. Its headroom is as large as the cap itself.

A limit is compared with the size after the operation. There are three exceptions:

- While the store is below ``full_at``, new work may take the store past that limit, by up to an eighth of the headroom.
  This lets the store actually become full.
- A store limit that refuses no error text does not count those texts against a leading run, and neither do its shares.
  An outage could otherwise fill the headroom with errors. The disk's limit and the caps are firm, and count them.
- Before log format 3, a workflow may use extra headroom: twice the size of its own logs, but never more than the level
  ``END`` allows. The workflow that has appended last can then keep appending, until it finishes. A modification for
  several workflows gets no such allowance. In later formats, ``draining`` prevents deadlocks instead.
"""

from typing import Any, Final, TypeGuard

from raftq.wire.names import prefix_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.guards.growth import (
    END,
    ERRORS,
    NEW,
    Growth,
    PrefixGrowth,
    least_new_work,
)
from raftq_cluster.core.outcomes import STORE_FULL, Outcome, Refused, store_full
from raftq_cluster.core.request_header import RESERVE_DIVISOR, Ceilings, StoreLimit
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.settings import max_patterns

# Keeps one prefix from filling the store alone: its size is limited to ``SHARE_RATIO`` times the remaining free space.
SHARE_RATIO: Final = 7
_SHARE_HEADROOM_DIVISOR: Final = 16
_OF_PREFIX: Final = " the prefix /"
_MOVED: Final = Refused("unavailable", "a task has just moved to another prefix: retry")


def has_limits(header: op.RequestHeader | None) -> bool:
    """Return whether an operation's header has limits on stored data, and not only on idempotency keys."""
    ceilings = header and header.ceilings
    return bool(ceilings and (ceilings.limits or ceilings.caps or ceilings.prefixes is not None))


def is_full(state: State, header: op.RequestHeader, name: str, tasks: int = 0) -> bool:
    """Return whether the limits in a header leave no room for new data, and this many tasks, in the queue ``name``."""
    growth = least_new_work(state, name, tasks)
    refused = exceeded(growth, header.ceilings or Ceilings(), is_operator=header.is_operator)
    return refused is not None and refused.code == STORE_FULL


def refusal(state: State, operation: Any, growth: Growth) -> Refused | None:
    """Return a refusal if a ``Modify`` or ``ClaimDocs`` exceeds a storage limit. Call this after all other checks.

    If a new task of a group is refused, the group's later tasks in the same log entry are refused too. This keeps the
    group in order. Otherwise a small task could fit after a large task was refused, and the retried large task would be
    stored behind the small task.
    """
    header = op.header_of(operation)
    ceilings = header.ceilings or Ceilings()
    refused = exceeded(growth, ceilings, is_operator=header.is_operator)
    if growth.level == NEW and (refused is not None or state.refused_groups):
        groups = [(insert.queue, insert.group) for insert in operation.inserts if insert.group]
        for group in groups:
            refused = refused or state.refused_groups.get(group)
        if refused is not None:
            state.refused_groups.update(dict.fromkeys(groups, refused))
    return refused


def exceeded(growth: Growth, ceilings: Ceilings, *, is_operator: bool = False) -> Refused | None:
    """Return the refusal for the first storage limit that an operation's ``growth`` exceeds, or None."""
    limits = list(ceilings.limits)
    added_bytes = error_bytes = 0
    for usage in growth.by_prefix.values():
        added_bytes += usage.added_bytes
        error_bytes += usage.error_bytes
    for limit in limits if added_bytes > 0 else ():
        if not _store_fits(growth, limit, added_bytes, error_bytes):
            return store_full(limit.name, limit.value, f" on {limit.node}" if limit.node else "")
    for prefix, usage in growth.by_prefix.items():
        if usage.added_bytes <= 0 and usage.added_tasks <= 0:
            continue
        if ceilings.prefixes is not None and prefix not in ceilings.prefixes:
            return _MOVED
        refused = _over_cap(growth, prefix, ceilings)
        for limit in () if is_operator or usage.added_bytes <= 0 else limits:
            refused = refused or _over_share(growth, prefix, limit, added_bytes)
        if refused is not None:
            return refused
    return None


def _fits(growth: Growth, level: int, used: int, added: int, limit: int, headroom: int) -> bool:
    """Return whether there is room for ``added`` bytes on top of ``used`` bytes.

    The total may exceed ``limit`` by a part of ``headroom``. ``level`` gives that part, in eighths. A workflow may get
    a further allowance; see the module docstring.
    """
    ceiling = limit + headroom * level // ERRORS
    if used + added <= ceiling:
        return True
    is_leading = growth.journal_bytes > 0 and used - 2 * growth.journal_bytes < ceiling
    return is_leading and used + added <= limit + headroom * END // ERRORS


def _store_fits(growth: Growth, limit: StoreLimit, added_bytes: int, error_bytes: int) -> bool:
    level = growth.level
    used = growth.store_bytes
    if added_bytes <= error_bytes:
        if not limit.limits_errors:
            return True
        level = ERRORS
    elif level == NEW and used < limit.full_at:
        level += 1
    if not limit.limits_errors:
        used -= growth.spared_bytes
    return _fits(growth, level, used, added_bytes, limit.full_at, limit.headroom)


def _prefix_fits(growth: Growth, usage: PrefixGrowth, used: int, limit: int, headroom: int) -> bool:
    level = ERRORS if usage.added_bytes <= usage.error_bytes else growth.level
    return usage.added_bytes <= 0 or _fits(growth, level, used, usage.added_bytes, limit, headroom)


def _over_cap(growth: Growth, prefix: str, ceilings: Ceilings) -> Refused | None:
    usage = growth.by_prefix[prefix]
    for cap in [cap for cap in ceilings.caps if cap.prefix == prefix]:
        if cap.max_tasks is not None and usage.added_tasks > 0:
            ceiling = cap.max_tasks + cap.max_tasks * growth.level // ERRORS
            if usage.stored_tasks + usage.added_tasks > ceiling:
                return store_full("max_tasks", cap.max_tasks, f" for{_OF_PREFIX}{prefix}")
        if cap.max_bytes is not None and not _prefix_fits(
            growth, usage, usage.stored_bytes, cap.max_bytes, cap.max_bytes
        ):
            return store_full("max_stored_bytes", cap.max_bytes, f" for{_OF_PREFIX}{prefix}")
    return None


def _over_share(growth: Growth, prefix: str, limit: StoreLimit, added_bytes: int) -> Refused | None:
    """Return a refusal if a prefix would exceed its share of a store-wide limit.

    ``added_bytes`` is the total that the operation adds to all prefixes.
    """
    if limit.reserve is None:
        return None
    usage = growth.by_prefix[prefix]
    # Values on disk (``limit.elsewhere``) do not count toward a memory limit, but it is unknown which prefixes they
    # belong to. So assume the worst case: that as much of this prefix as possible is in memory.
    own = min(usage.stored_bytes, max(0, growth.store_bytes - limit.elsewhere))
    of_others = growth.store_bytes - own + added_bytes - usage.added_bytes
    available = max(0, limit.full_at - limit.reserve - of_others)
    share = available * SHARE_RATIO // (SHARE_RATIO + 1)
    headroom = available // _SHARE_HEADROOM_DIVISOR
    if not limit.limits_errors and usage.added_bytes > usage.error_bytes:
        own -= min(usage.spared_bytes, headroom)  # any more, and one prefix could fill the store
    if _prefix_fits(growth, usage, own, share, headroom):
        return None
    return _quota_used(limit.name, limit.value, prefix)


def settings_refusal(state: State, header: op.RequestHeader, pattern: str) -> Refused | None:
    """Return a refusal if settings for one more queue pattern would exceed the prefix's share of the table.

    The limit applies only to access tokens that are not an operator's.
    """
    if not header.token or header.is_operator:
        return None
    prefix = prefix_of(pattern)
    limit = max_patterns(state.rules)
    free = limit - limit // RESERVE_DIVISOR - state.settings.pattern_count() - 1
    if state.settings.patterns_by_prefix.get(prefix, 0) + 1 <= SHARE_RATIO * free:
        return None
    return _quota_used("max_settings", limit, prefix)


def _quota_used(name: str, limit: int, prefix: str) -> Refused:
    return store_full(name, limit, f", and{_OF_PREFIX}{prefix} has used its quota of it")


def is_over_quota(outcome: Outcome) -> TypeGuard[Refused]:
    """Return whether an operation was refused because of one prefix's storage limit, and not the whole store's."""
    return type(outcome) is Refused and outcome.code == STORE_FULL and _OF_PREFIX in outcome.detail
