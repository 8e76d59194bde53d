"""The operations that clients can request, as tuples.

An operation is a tuple of plain values (str, bytes, int, None, tuples). Its first item is the number of its kind.
Packing and unpacking tuples is faster than creating an object for each operation (``scripts/bench``, codec). The
classes below name the positions for code that builds operations. The state machine gets plain tuples and unpacks them
by position, so a new field needs a new log format.

These classes are the only definition of the fields. :mod:`raftq_cluster.codec.checks` generates its validation from
their annotations. In an operation, ``kind`` is annotated with its number.

Most operations continue with ``key`` and ``fingerprint``. This ``key`` is the caller's idempotency key, or "".
``fingerprint`` is a hash of the request: a key that is reused with another fingerprint is refused. For a caller with a
token, ``key`` has the form "KEY TOKEN", where TOKEN is the name of the caller's access token. If the token has all
permissions, its name is prefixed with ``UNLIMITED``, which exempts it from the per-token quotas of idempotency keys and
locks.

A ``key`` that follows a ``namespace`` is something else: the docs of a namespace that have the same key form a doc set,
which has one version and one lease.

:mod:`raftq_cluster.core.dialect_operations` has what only the protocols of other queues need.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from raftq_cluster.core.dialect_operations import HOLD_UNTIL, Settle
from raftq_cluster.core.field_types import (
    PLAIN_TASK,
    Bounds,
    Count,
    Encoding,
    Kind,
    Number,
    OptionalTuple,
    Order,
    Positive,
    Rate,
    ReasonCode,
)

RESTRICTED: Final = 0
CLAIM: Final = 1
MODIFY: Final = 2
RENEW: Final = 3
# 4 is SETTLE, see ``dialect_operations``.
CONFIGURE: Final = 5
TICK: Final = 6
FORGET: Final = 7
TRANSACT: Final = 8
CLAIM_DOCS: Final = 9
VERIFY: Final = 10
IMPORT: Final = 11
COLLECT: Final = 12
COLLECT_DOCS: Final = 13
WHEN_FULL: Final = 14
CHANGE_SETTINGS: Final = 15
WITHDRAW: Final = 16
MOVE_PREFIX: Final = 30
# Only a database that stores the log adds these operations. Clients and other nodes cannot propose them.
INSERT_COMMITTED: Final = 64
SKIP_SERIALS: Final = 65

UNLIMITED: Final = "*"
ANONYMOUS: Final = "anonymous"  # the claimant of operations that name none

# How a task's value is stored.
JSON: Final = 0  # the UTF-8 text of one JSON value; empty bytes mean that no value was given
BYTES: Final = 1

# Arrival modes: how an insert or a change sets the arrival time. ``ms`` is the field that follows the mode.
KEEP: Final = 0  # a change keeps the arrival time; an inserted task arrives now
AT: Final = 1  # arrive at the absolute time ``ms``; a change clears the claimant
DELAY: Final = 2  # arrive ``ms`` after the entry's time; a change clears the claimant
LEASE: Final = 3  # in a change: the caller holds the task for ``ms`` after the entry's time
# 4 is HOLD_UNTIL, see ``dialect_operations``.
Arrival: TypeAlias = Annotated[int, Bounds(KEEP, HOLD_UNTIL)]

# What an insert does if its key is in use; see ``handlers/task_keys``.
FAIL: Final = "fail"
KEEP_OLD: Final = "keep"
REPLACE_FAILED: Final = "replace_failed"
REPLACE: Final = "replace"
REPLACING_RULES: Final = (REPLACE_FAILED, REPLACE)
KeyRule: TypeAlias = Annotated[str, (FAIL, KEEP_OLD, REPLACE_FAILED, REPLACE)]


class Insert(NamedTuple):
    """A new task. ``id`` is never empty, because the service generates an id if the caller gives none.

    ``is_new_id`` says that the service generated the id, so no task has ever had it. Claims go round-robin among the
    groups of a queue; ``group`` is "" for a task without a group. For ``serial``, see ``dialect_operations``.
    ``optional`` has the fields that few tasks use; see ``field_types.OptionalFields``.
    """

    queue: str
    id: str
    arrival: Arrival = KEEP
    ms: Number = 0
    value: bytes = b""
    encoding: Encoding = JSON
    attempt: Number = 0
    priority: Number = 0
    err: str = ""
    serial: bool = False
    is_new_id: bool = False
    group: str = ""
    optional: OptionalTuple = ()
    kind: Kind = PLAIN_TASK


class Change(NamedTuple):
    """New fields of one task. None leaves a field unchanged; for ``expired_leases``, see ``dead_lettering``.

    If a change moves the task to another queue and gives an error, the old queue is stored in ``TaskRow.origin``.
    """

    id: str
    version: Number
    queue: str | None = None
    arrival: Arrival = KEEP
    ms: Number = 0
    value: bytes | None = None
    encoding: Encoding = JSON
    attempt: Number | None = None
    priority: Number | None = None
    err: str | None = None
    expired_leases: Count | None = None
    reason_code: ReasonCode = ""  # of the cancellation, or else of ``err``


class Target(NamedTuple):
    """The id of a task and one of its versions."""

    id: str
    version: Number


class Claim(NamedTuple):
    """Claim up to ``limit`` ready tasks from any of ``queues``; fewer if their values are large.

    The queue's settings can limit ``lease_ms``. For ``serial``, ``batches_groups``, and a lease of 0 or less, see
    ``dialect_operations``.
    """

    kind: Annotated[int, CLAIM]
    key: str
    fingerprint: bytes
    claimant: str
    queues: tuple[str, ...]
    lease_ms: Number
    limit: Number
    serial: bool
    batches_groups: bool = False


class Modify(NamedTuple):
    """Inserts, changes, deletes and depends that are applied atomically.

    ``claimant`` has the form "HOLDER BY" if the client BY acts on behalf of the task's holder, for example to cancel
    the task. This is unambiguous because names contain no spaces.
    """

    kind: Annotated[int, MODIFY]
    key: str
    fingerprint: bytes
    claimant: str
    inserts: Sequence[Insert]
    changes: Sequence[Change]
    deletes: Sequence[Target]
    depends: Sequence[Target]


class Renew(NamedTuple):
    """Extend leases to ``lease_ms`` after the entry's time. Each task is renewed or refused separately."""

    kind: Annotated[int, RENEW]
    key: str
    fingerprint: bytes
    claimant: str
    targets: Sequence[Target]
    lease_ms: Number


class Configure(NamedTuple):
    """Replace the settings of a pattern: a queue's name, or a prefix ending in ``*``.

    For a field that is ``None``, a less specific pattern applies. If all are ``None``, the pattern is removed.
    """

    kind: Annotated[int, CONFIGURE]
    key: str
    fingerprint: bytes
    pattern: str
    order: Order | None
    paused: bool | None
    lease_ms: Positive | None
    min_lease_ms: Positive | None = None
    max_lease_ms: Positive | None = None
    max_running: Positive | None = None
    rate: Rate | None = None
    max_running_per_group: Positive | None = None
    max_tasks: Positive | None = None
    max_expired_leases: Positive | None = None
    rate_per_group: Rate | None = None
    history_ms: Count | None = None
    retention_ms: Count | None = None
    claimant: str = ""  # the client that makes the change; it appears in the event


SET_BY: Final = Configure._fields.index("claimant")  # the position of the field after the settings
_SETTING_NAMES: Final = Configure._fields[Configure._fields.index("order") : SET_BY]


class ChangeSettings(NamedTuple):
    """Change some settings of a pattern, and keep the current values of the others.

    ``fields`` names the fields of ``settings`` to apply. ``settings.key`` and ``settings.fingerprint`` are ignored.
    """

    kind: Annotated[int, CHANGE_SETTINGS]
    key: str
    fingerprint: bytes
    fields: Sequence[Annotated[str, _SETTING_NAMES]]  # each is one of these names
    settings: Configure


class Tick(NamedTuple):
    """Do nothing except let time pass: tasks that are due become ready."""

    kind: Annotated[int, TICK] = TICK


class Forget(NamedTuple):
    """Delete idempotency keys whose responses have arrived."""

    kind: Annotated[int, FORGET]
    keys: tuple[str, ...]


class Withdraw(NamedTuple):
    """Release the tasks of a claim whose client has disconnected, and delete the claim's idempotency key.

    If the claim has been retried, nothing happens, because the client may have received the tasks from another node.
    """

    kind: Annotated[int, WITHDRAW]
    key: str


class DocInsert(NamedTuple):
    """A new doc. ``id`` is not empty, and is unique in the namespace. The keys of a doc never change."""

    namespace: str
    key: str
    secondary_key: str
    id: str
    arrival: Arrival = KEEP
    ms: Number = 0
    value: bytes = b""
    encoding: Encoding = JSON


class DocChange(NamedTuple):
    """A new value of a doc; None leaves it unchanged. ``version`` is the version of its set."""

    namespace: str
    id: str
    version: Number
    arrival: Arrival = KEEP
    ms: Number = 0
    value: bytes | None = None
    encoding: Encoding = JSON


class DocTarget(NamedTuple):
    """A doc and the version of its set. In ``depends``, "" as ``id`` means the set itself."""

    namespace: str
    id: str
    version: Number
    key: str = ""


class SetLease(NamedTuple):
    """Extend the lease of a set of docs, or release the set. The set may be empty."""

    namespace: str
    key: str
    version: Number
    arrival: Arrival = KEEP
    ms: Number = 0


class DocParts(NamedTuple):
    """The parts of a transaction that concern docs.

    The version of each set that is written grows by one. Afterwards the caller holds the set until the latest time that
    any part asks for with ``LEASE`` or ``HOLD_UNTIL``. If there is no such time, or it has passed, the set is released.
    """

    inserts: Sequence[DocInsert] = ()
    changes: Sequence[DocChange] = ()
    deletes: Sequence[DocTarget] = ()
    depends: Sequence[DocTarget] = ()
    leases: Sequence[SetLease] = ()


class Transact(NamedTuple):
    """An atomic modification like :class:`Modify` that can also change docs and make tasks wait for other tasks.

    For ``queues``, see ``dialect_operations``. ``resets`` are the ids of changed tasks whose claim count is reset to 0.
    Each link is ``(position, ids)``: the task at that position is blocked until the tasks with these ids have ended,
    and then arrives after its delay. Positions count the inserts first, then the changes.

    ``results`` are pairs of the id of a changed or deleted task and a JSON object for its record in the job history.
    ``key_rules`` says by position what inserts do if their key is in use. ``cancels`` has the id and the reason of each
    changed task that is cancelled.
    """

    kind: Annotated[int, TRANSACT]
    key: str
    fingerprint: bytes
    claimant: str
    inserts: Sequence[Insert]
    changes: Sequence[Change]
    deletes: Sequence[Target]
    depends: Sequence[Target]
    queues: Sequence[tuple[str, str]]
    resets: Sequence[str]
    docs: DocParts
    links: Sequence[tuple[Count, tuple[str, ...]]] = ()
    results: Sequence[tuple[str, bytes]] = ()
    key_rules: Sequence[tuple[Count, KeyRule]] = ()
    cancels: Sequence[tuple[str, str]] = ()


class SetClaim(NamedTuple):
    """A set of docs to claim, and whether the response contains its docs."""

    namespace: str
    key: str
    omit_docs: bool = False


class ClaimDocs(NamedTuple):
    """Claim sets of docs, all or none, for ``lease_ms`` or as long as the lease of a task lasts.

    Settings can limit ``lease_ms`` as for :class:`Claim`, with the namespace in place of the queue.

    ``task`` is ``(id, version, queue)``, with "" for any queue. Without a task, its id is "".
    """

    kind: Annotated[int, CLAIM_DOCS]
    key: str
    fingerprint: bytes
    claimant: str
    sets: Sequence[SetClaim]
    lease_ms: Number
    task: tuple[str, Number, str]


class Verify(NamedTuple):
    """Have every node calculate the digest of its whole state as of this entry."""

    kind: Annotated[int, VERIFY] = VERIFY


class Import(NamedTuple):
    """A step of an import: ``begin``, ``replace``, ``part``, ``end``, ``end_paused`` or ``abandon``.

    :mod:`raftq_cluster.core.handlers.state_import` describes them. ``id`` is the id of the file. For ``begin`` and
    ``replace``, ``number`` is the last insertion number of the exported store. For ``part``, it is the number of the
    part, from 0, and for ``end`` how many parts there are. ``records`` are the records of a part, as in a snapshot.
    """

    kind: Annotated[int, IMPORT]
    step: Annotated[str, ("begin", "replace", "part", "end", "end_paused", "abandon")]
    id: str
    number: Count = 0
    records: Sequence[tuple[Any, ...]] = ()


class MovePrefix(NamedTuple):
    """A step in moving a prefix from the shard ``source`` to ``target``; see ``handlers/prefix_moves``.

    ``epoch`` identifies the move, and ``attempt`` one copy of its data. For ``number`` and ``records``, see
    :class:`Import`. ``since_ms`` is the time of the fence, and ``reason`` says why the move is cancelled.
    """

    kind: Annotated[int, MOVE_PREFIX]
    step: Annotated[str, ("fence", "begin", "part", "seal", "release", "cancel", "open", "drop")]
    prefix: str
    epoch: Count
    source: str = ""
    target: str = ""
    since_ms: Count = 0
    attempt: Count = 0
    number: Count = 0
    records: Sequence[tuple[Any, ...]] = ()
    reason: str = ""


class Collect(NamedTuple):
    """Delete up to ``limit`` ready tasks of a queue, if the time in its name has come; see ``tables/gc_names``."""

    kind: Annotated[int, COLLECT]
    queue: str
    limit: Count


class CollectDocs(NamedTuple):
    """Delete these docs if no client holds their set and the time in their namespace's name has come."""

    kind: Annotated[int, COLLECT_DOCS]
    namespace: str
    key: str
    ids: Sequence[str]


class InsertCommitted(NamedTuple):
    """Insert tasks that applications have written to the database in their own transactions.

    No limit applies, because these transactions are already committed. A task whose id or key is in use is skipped.
    """

    kind: Annotated[int, INSERT_COMMITTED]
    inserts: Sequence[Insert]


class SkipSerials(NamedTuple):
    """Skip the next integer ids of each queue, because lost log entries may have assigned them already."""

    kind: Annotated[int, SKIP_SERIALS]
    skipped: Number


class Restricted(NamedTuple):
    """A wrapper that runs an operation with the permissions of a token that does not have all permissions everywhere.

    ``key`` and ``fingerprint`` replace those of ``operation``, which are ignored. ``grants`` are pairs of a pattern and
    permissions; see :mod:`raftq_cluster.core.permissions`.
    """

    kind: Annotated[int, RESTRICTED]
    key: str
    fingerprint: bytes
    grants: Sequence[tuple[str, Number]]
    operation: Modify | Renew | Transact | ClaimDocs


class WhenFull(NamedTuple):
    """A wrapper for a modification in a full store. The modification is applied only if the stored data does not grow.

    ``key`` and ``fingerprint`` replace those of ``operation``, as in :class:`Restricted`. ``limit`` is the name and the
    value of the limit that was reached, for the refusal.
    """

    kind: Annotated[int, WHEN_FULL]
    key: str
    fingerprint: bytes
    limit: tuple[str, Number]
    operation: Modify | Transact | Restricted


Proposed: TypeAlias = (
    Claim | Modify | Renew | Settle | Configure | ChangeSettings | Tick | Forget | Withdraw | Transact
    | ClaimDocs | Verify | Import | Collect | CollectDocs | Restricted | WhenFull | MovePrefix
)  # fmt: skip
"""What a node may propose to the leader."""
Operation: TypeAlias = Proposed | InsertCommitted | SkipSerials

_WRAPPERS: Final = frozenset({RESTRICTED, WHEN_FULL})
_MODIFICATIONS: Final = frozenset({MODIFY, TRANSACT})


# The functions below read plain tuples. In a wrapper, position 4 is ``operation``. In a modification, positions 4, 5,
# 6 and 10 are ``inserts``, ``changes``, ``deletes`` and ``docs``. In a change, position 5 is ``value``.


def unwrap(operation: Any) -> Any:
    """Return the operation inside :class:`Restricted` and :class:`WhenFull` wrappers, or the operation itself."""
    while operation[0] in _WRAPPERS:
        operation = operation[4]
    return operation


def rewrap(operation: Any, inner: Any) -> Any:
    """Return ``inner`` inside the wrappers of ``operation``, if it has any."""
    if operation[0] not in _WRAPPERS:
        return inner
    wrapper: Any = Restricted if operation[0] == RESTRICTED else WhenFull
    return wrapper(*operation)._replace(operation=rewrap(operation[4], inner))


def token_with_quota(key: str) -> str:
    """Return the token name from a "KEY TOKEN" string, or "" if there is none or the token has no quota."""
    token = key.partition(" ")[2]
    return "" if token.startswith(UNLIMITED) else token


def is_unlimited(key: str) -> bool:
    """Return whether a "KEY TOKEN" string names a token that has all permissions."""
    return key.partition(" ")[2].startswith(UNLIMITED)


def inserts_and_changes(operation: Operation) -> tuple[Sequence[Insert], Sequence[Change]]:
    """Return the inserts and changes of tasks in any operation."""
    inner = unwrap(operation)
    if inner[0] == INSERT_COMMITTED:
        return inner[1], ()
    return (inner[4], inner[5]) if inner[0] in _MODIFICATIONS else ((), ())


def is_new_work(operation: Operation) -> bool:
    """Return whether an operation only inserts tasks or docs. A full store refuses such new work first."""
    inner = unwrap(operation)
    if inner[0] not in _MODIFICATIONS:
        return False
    inserts, changes, deletes = inner[4], inner[5], inner[6]
    if changes or deletes:
        return False
    if inner[0] == MODIFY:
        return bool(inserts)
    doc_inserts, doc_changes, doc_deletes, _, _ = inner[10]
    return bool(inserts or doc_inserts) and not (doc_changes or doc_deletes)


def can_grow(operation: Operation) -> bool:
    """Return whether an operation is a modification that inserts or writes a value. Only these get ``WhenFull``."""
    inner = unwrap(operation)
    if inner[0] not in _MODIFICATIONS:
        return False
    inserts, changes = inner[4], inner[5]
    if inserts or any(change[5] is not None for change in changes):
        return True
    if inner[0] == MODIFY:
        return False
    doc_inserts, doc_changes, *_ = inner[10]
    return bool(doc_inserts) or any(change[5] is not None for change in doc_changes)


def arrival_ms(arrival: int, ms: int, now_ms: int) -> int:
    """Return the arrival time of a task that is inserted at ``now_ms``."""
    if arrival in (AT, HOLD_UNTIL):
        return max(ms, now_ms)
    return now_ms + ms if arrival in (DELAY, LEASE) else now_ms
