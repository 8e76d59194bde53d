"""Make room for failures on a nearly full disk. Pure.

An attempt is counted by the change that stores its error text. If that change is refused, the task runs again, whatever
its ``attempts`` and ``backoff``. So a nearly full disk treats failures in three special ways:

- Long texts are cut before the disk's headroom is used up, so that the rest of it holds many failures.
- Failures that are small after the cut may also use the part of the disk's reserve that draining does not need.
- A failure that still does not fit keeps only the start of its text, and loses its result. It is then always stored.

Draining comes first. A cluster that cannot take a snapshot cannot compact its log, and stops until an operator gives it
space. The shortest texts do not endanger that, because each replaces its task's previous text, and twice their size
fits into the space that draining reserves for each task.
"""

from collections.abc import Callable
from typing import Final

from msgspec import msgpack

from raftq.safe_text.printable import truncated
from raftq_cluster.backends.status import Load
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.guards.ceilings import exceeded
from raftq_cluster.core.handlers.guards.growth import Growth
from raftq_cluster.core.request_header import Ceilings, StoreLimit

# The size of a text after the cut. It must hold the names of a workflow's refused steps (``raftq.workflows.journal``).
MAX_CUT_ERROR_BYTES: Final = 400
CUT_MARK: Final = "\n[cut: the disk was nearly full]"
# The size of a text that is always stored. It must hold the name of one refused step.
MAX_SHORT_ERROR_BYTES: Final = 64
# The size of a small failure. A child's failure includes the exception for its parent, which cannot be cut.
MAX_SMALL_FAILURE_BYTES: Final = 4096


def with_room_for_failures(
    operation: op.Operation, load: Load, growth_of: Callable[[op.Operation], Growth]
) -> op.Operation:
    """Return the operation with cut error texts and a relaxed disk limit, as far as the module's rules apply to it.

    The operation's header must have its storage limits (``StorageQuotas.with_ceilings``).
    """
    if not (isinstance(operation, op.Modify) and any(change.err for change in operation.changes)):
        return operation
    header = op.header_of(operation)
    ceilings = header.ceilings or Ceilings()
    disk = next((limit for limit in ceilings.limits if limit.limits_errors), None)
    if disk is None:
        return operation
    for_whole_texts = Ceilings(limits=[disk._replace(headroom=disk.headroom // 2)])
    if not exceeded(growth_of(operation), for_whole_texts, is_operator=header.is_operator):
        return operation
    changes = [_cut(change, MAX_CUT_ERROR_BYTES, CUT_MARK) for change in operation.changes]
    operation = operation._replace(changes=changes)
    if operation.count_parts() != len(changes) or not all(change.err for change in changes):
        return operation  # workers send the parts of a refused request again one by one
    return _with_extra_room(operation, disk, load, growth_of)


def _with_extra_room(
    operation: op.Modify, disk: StoreLimit, load: Load, growth_of: Callable[[op.Operation], Growth]
) -> op.Operation:
    """Relax the disk's limit for an operation that has only failures. If that is not enough, shorten them."""
    header, changes = op.header_of(operation), operation.changes
    others = [limit for limit in (header.ceilings or Ceilings()).limits if limit is not disk]
    is_small = all(_size_bytes(change) <= MAX_SMALL_FAILURE_BYTES for change in changes)
    room = Ceilings(limits=[_relaxed(disk, load) if is_small else disk])
    if not exceeded(growth_of(operation), room, is_operator=header.is_operator):
        return _with_limits(operation, [*others, *room.limits])
    short = operation._replace(changes=[_shortened(change) for change in changes])
    added_bytes = sum(usage.added_bytes for usage in growth_of(short).by_prefix.values())
    if added_bytes > MAX_SHORT_ERROR_BYTES * len(changes):
        return operation
    return _with_limits(short, others)


def _with_limits(operation: op.Modify, limits: list[StoreLimit]) -> op.Modify:
    header = op.header_of(operation)
    ceilings = (header.ceilings or Ceilings())._replace(limits=limits)
    return operation._replace(header=header._replace(ceilings=ceilings))


def _cut(change: op.Change, max_bytes: int, mark: str) -> op.Change:
    text = (change.err or "").encode()
    if len(text) <= max_bytes:
        return change
    return change._replace(err=truncated(text, max_bytes - len(mark.encode())) + mark)


def _shortened(change: op.Change) -> op.Change:
    options = change.options and change.options._replace(result=b"")
    return _cut(change, MAX_SHORT_ERROR_BYTES, "…")._replace(options=options)


def _size_bytes(change: op.Change) -> int:
    """Return the size of a change without its attempt's log lines, which do not become part of the state."""
    return len(msgpack.encode(change)) - len(change.options_or_default.log)


def _relaxed(disk: StoreLimit, load: Load) -> StoreLimit:
    """Return the disk's limit for small failures.

    Once only the operators' reserve is left, the prefixes' shares refuse everything, and keep no space for any prefix.
    So they no longer apply to small failures. Until then, they protect the other prefixes as usual.
    """
    has_shares = disk.reserve is not None and load.disk_room.size_bytes >= disk.reserve
    return disk._replace(
        headroom=max(disk.headroom, load.spare_reserve_bytes),
        reserve=disk.reserve if has_shares else None,
    )
