"""What a backend reports about its node and its cluster: load, members, workers and capacity."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.structs import Frozen

# Bookkeeping data, such as queue objects and indexes, counts against the memory limit only beyond this size. Otherwise
# the first few queues could use up a small limit.
UNCOUNTED_BYTES: Final = 64 << 10


class NodeLimit(Frozen, frozen=True, order=True):
    """A limit on what the cluster can store, and the node from which it comes."""

    size_bytes: int
    node: str


NO_LIMIT: Final = NodeLimit(sys.maxsize, "")


class Load(Frozen, frozen=True):
    """The store's usage of memory and disk. These figures are very cheap to read."""

    tasks: int
    value_bytes: int  # total size of values and error texts
    keys: int  # the number of stored idempotency keys
    key_bytes: int
    # This node's disk space for new tasks, updated once a second. Unlimited for a backend without a local disk.
    disk_free_bytes: int = sys.maxsize
    # The part of ``value_bytes`` that is on disk and not in memory.
    stored_bytes: int = 0
    # The size of the files that hold the ``stored_bytes``, including their unused space.
    value_file_bytes: int = 0
    # The disk space left for new tasks, after subtracting ``min_disk_free_bytes``; may be negative. It is the lowest
    # value among the members that a commit needs: the leader and a majority of the voters (see ``DiskSpace``).
    disk_room: NodeLimit = NO_LIMIT
    # The lowest memory limit (``max_stored_bytes``) among the other nodes. Raft learners do not count.
    max_memory: NodeLimit = NO_LIMIT
    # The estimated memory for bookkeeping, such as queue objects and indexes; see ``core.tables.store.overhead``.
    overhead_bytes: int = 0
    # The version of the log format that is in force at this node.
    log_format: int = 1
    # Tasks are numbered in the order of insertion. This is the last number that was assigned.
    seq: int = 0
    # The part of ``min_disk_free_bytes`` that the present tasks do not need to be drained; may be negative.
    spare_reserve_bytes: int = 0

    @property
    def logical_bytes(self) -> int:
        """The total size that the state machine checks against storage limits; see ``core.handlers.guards.growth``."""
        return self.value_bytes + self.tasks * TASK_BYTES

    @property
    def memory_bytes(self) -> int:
        """The memory that the tasks take, which ``max_stored_bytes`` limits."""
        size_bytes = self.value_bytes - self.stored_bytes + self.tasks * TASK_BYTES
        if self.overhead_bytes > UNCOUNTED_BYTES:
            size_bytes += self.overhead_bytes - UNCOUNTED_BYTES
        return size_bytes


class WorkerStatus(NamedTuple):
    """A client that is waiting for tasks at a node, or did so recently. All times are log times."""

    name: str
    # When the worker was first seen. A reconnect resets this time, unless ``name`` is unique to one worker process.
    since: int
    last_seen_at: int
    queues: tuple[str, ...]
    # When the worker stopped or lost its connection; 0 if the worker is not known to have ended.
    ended_at: int = 0
    has_free_slots: bool = False  # False also if that is not known; see ``service/workers``


class MemberStatus(NamedTuple):
    """One member of the cluster, as this node sees it."""

    id: str
    role: str  # leader, follower, candidate, learner, or lost if it does not respond
    # The member's three addresses (HOST:PORT): for other members, for HTTP clients and for text protocol clients.
    peer: str
    http: str
    text: str
    applied: int  # the last log index that it has applied
    lag: int  # how many committed entries it has not applied yet
    last_contact_ms: int  # time since the member was last heard from; -1: never
    version: str
    # The health of the member's clock: "ok", "off" (too far from the other clocks for the member to become leader) or
    # "split" (no majority of the members agrees on the time).
    clock: str = "unknown"
    clock_offset_ms: int | None = None  # offset from the median of the voters' clocks
    # The log index up to which this member's hash of the applied entries is known to match this node's; 0 if unknown.
    # If the member is this node itself, the comparison is with another member.
    verified: int = 0
    workers: Sequence[WorkerStatus] = ()  # the workers that the member last reported
    up_ms: int | None = None  # uptime; None if unknown
    is_full: bool = False  # the member's disk has no room for new tasks
    disk_stalled: bool = False  # a disk write has been pending for too long
    # Time since ``is_full`` or ``disk_stalled`` last changed; None if this node has seen no change.
    disk_ms: int | None = None
    # False for a learner. Unlike ``role``, this field still identifies a learner that has stopped responding.
    is_voter: bool = True
    # The member itself reports the next three fields. The module ``diagnostics.node_problems`` combines the views of
    # all members.
    leader: str = ""  # the id of the leader according to this member; "" if it knows none
    unreachable: Sequence[str] = ()  # the nodes from which this member gets no status reports
    warnings: Sequence[str] = ()  # human-readable problems of this member
    # True if this node cannot reach the member directly, but gets its status reports through another member.
    is_relayed: bool = False
    # The member's memory use for tasks, and the size of its value files (see ``Load``); None if unknown.
    memory_bytes: int | None = None
    value_file_bytes: int | None = None
    # The disk space that the member's tasks use or reserve, and the space left for new tasks. None if unknown or
    # unlimited.
    disk_used_bytes: int | None = None
    disk_room_bytes: int | None = None
    # True if the member has stopped because it has committed entries that the leader lacks.
    has_lost_commits: bool = False
    # True if the member's hash of the applied entries differs from this node's, and both nodes are still running.
    has_diverged: bool = False
    # Why the member cannot serve requests; "" if it can serve, or during the first few seconds of an outage.
    outage: str = ""
    # Equal on members with the same tokens; "" if unknown. Never show it to clients.
    tokens_digest: str = ""
    # Why the node at the member's address has refused this node's last connection; "" if it has not.
    refusal: str = ""


class Capacity(NamedTuple):
    """How close the cluster is to refusing new tasks, as this node's admission control sees it."""

    # The exhausted resource that blocks new tasks: "memory", "keys", "database" or "disk"; "" if tasks are accepted.
    lacks: str = ""
    memory_bytes: int = 0
    max_memory: NodeLimit = NO_LIMIT  # the lowest limit of all replicas
    key_bytes: int = 0
    max_key_bytes: int = sys.maxsize
    database_bytes: int = 0
    max_database_bytes: int = sys.maxsize
    # The member whose free disk space limits how many new tasks are accepted; see ``Load.disk_room``.
    disk_node: str = ""


@dataclass(frozen=True, slots=True)
class Status:
    """The cluster as this node sees it."""

    cluster_id: str
    node: str
    backend: str
    durability: str
    term: int
    leader: str  # "" while none is known
    index: int  # the last log index that this node has applied
    members: tuple[MemberStatus, ...]
    # The log format as of the last applied entry. It selects the version of the state machine's rules (``core.rules``).
    log_format: int = 1
    # How many times this node has compared its state with another member's since it started.
    comparisons: int = 0
    warnings: tuple[str, ...] = ()  # human-readable problems of this node
    # Messages about background work that keeps failing (``lasting_failure``). The service adds them to ``warnings``.
    failures: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()  # like warnings, but less urgent
    banned: tuple[str, ...] = ()  # nodes that must not join
    # The time that a majority of the nodes needs for a disk sync. It is 0 unless syncs are unusually slow.
    slow_sync_ms: int = 0
    outage: str = ""  # why this node cannot serve (see ``readiness``); "" if it can
    # True once a restarted node has caught up to the state that it had before the restart. Until then even stale reads
    # fail, because they could return older data than a client has already seen.
    is_restored: bool = True
    # The ids of the tasks whose values or logs this node cannot read.
    damaged_tasks: tuple[str, ...] = ()
    repaired_values: int = 0  # damaged values that this node has replaced since it started
    # True if a port of this node uses over half of its connection limit. ``Service.cluster`` sets this field.
    is_crowded: bool = False
    # The log time since which this node has served without interruption; None during an outage. ``Service.cluster``
    # sets this field.
    serving_since_ms: int | None = None
    shard: str = ""  # this node's shard; "" without sharding
    shards: dict[str, str] | None = None  # which queues each shard owns
    capacity: Capacity = Capacity()  # noqa: RUF009 - an immutable tuple; set by ``Service.cluster``

    @property
    def ready(self) -> bool:
        """Whether this node can serve."""
        return not self.outage
