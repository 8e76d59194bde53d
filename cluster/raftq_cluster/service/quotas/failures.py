"""Make room for failures on a nearly full disk. Pure.

An attempt is counted by the change that stores its error text. If that change is refused, the task runs again, whatever
its ``attempts`` and ``backoff``. So a nearly full disk treats failures in two special ways:

- Long texts are cut before the disk's headroom is used up, so that the rest of it holds many failures.
- Failures that are small after the cut may also use the part of the disk's reserve that draining does not need.

Draining comes first. A cluster that cannot take a snapshot cannot compact its log, and stops until an operator gives it
space. So failures are still refused in the end. A large backlog needs the reserve for its snapshot, and gets only the
cut.
"""

from collections.abc import Callable
from typing import Final

from msgspec import msgpack

from raftq.wire.printable import truncated
from raftq_cluster.backends.api import Load
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.ceilings import exceeded
from raftq_cluster.core.handlers.growth import Growth
from raftq_cluster.core.request_header import Ceilings, StoreLimit

# The size of a text after the cut. It must hold the names of a workflow's refused steps (``raftq.workflows.journal``).
MAX_CUT_ERROR_BYTES: Final = 400
CUT_MARK: Final = "\n[cut: the disk was nearly full]"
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
    operation = operation._replace(changes=[_cut(change) for change in operation.changes])
    if not _has_only_small_failures(operation):
        return operation
    limits = [_relaxed(limit, load) if limit is disk else limit for limit in ceilings.limits]
    return operation._replace(header=header._replace(ceilings=ceilings._replace(limits=limits)))


def _cut(change: op.Change) -> op.Change:
    text = (change.err or "").encode()
    if len(text) <= MAX_CUT_ERROR_BYTES:
        return change
    start = truncated(text, MAX_CUT_ERROR_BYTES - len(CUT_MARK))
    return change._replace(err=start + CUT_MARK)


def _has_only_small_failures(modify: op.Modify) -> bool:
    """Return whether all parts are small failures. Workers send the parts of a refused request again one by one."""
    return modify.count_parts() == len(modify.changes) and all(
        change.err and _size_bytes(change) <= MAX_SMALL_FAILURE_BYTES for change in modify.changes
    )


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
