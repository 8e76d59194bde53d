"""What a node gets from outside: disk, threads, time, random numbers, network and limits, with their defaults."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random, SystemRandom

from raftq_cluster.backends.api import EventListener
from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.raft.checks.clock_monitor import MAX_SKEW_MS
from raftq_cluster.backends.raft.consensus.wrapper_api import Timing
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.membership.plans import Plan, Standalone
from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.backends.raft.storage.files import DiskFiles, Files
from raftq_cluster.backends.raft.storage.runners import InThread, Runner, best_runner
from raftq_cluster.backends.raft.storage.segments import SEGMENT_BYTES
from raftq_cluster.backends.raft.storage.wal import PagingLimits
from raftq_cluster.backends.raft.transport.api import Network
from raftq_cluster.backends.raft.transport.null import NullNetwork
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.codec.formats import FORMATS, Formats
from raftq_cluster.core.rules import NEWEST


def system_runner() -> Runner:
    """Return the runner that performs disk syncs for the running event loop."""
    return best_runner(asyncio.get_running_loop(), "raft-sync")


def _random() -> Random:
    # A non-cryptographic generator is enough, because its numbers protect no secret. They only need to differ between
    # nodes and between starts.
    return Random(SystemRandom().getrandbits(256))  # noqa: S311


async def _no_ports() -> None:
    """Skip the check that the node's ports are free. This is the default for ``NodeEnvironment.try_ports``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeEnvironment:
    """A node's settings, and the dependencies that tests replace: disk, threads, time, random numbers and network.

    ``try_ports`` raises ``StartError`` if the node's servers cannot listen on their ports. It is called early, so that
    a port conflict fails the start before the node writes its identity to a new data directory.
    """

    files: Files = field(default_factory=DiskFiles)
    runner: Callable[[], Runner] = system_runner  # creates the runner for disk syncs
    in_thread: InThread = asyncio.to_thread
    try_ports: Callable[[], Awaitable[None]] = _no_ports
    clock: LogClock = field(default_factory=LogClock)
    max_clock_skew_ms: int = MAX_SKEW_MS
    random: Random = field(default_factory=_random)
    monotonic: Callable[[], float] = time.monotonic
    # CPU time of the event loop's thread, in seconds.
    cpu_time: Callable[[], float] = time.thread_time
    # Detects that the process was frozen. The creator of the environment must start the detector.
    freezes: FreezeDetector = field(default_factory=FreezeDetector)
    timing: Timing = field(default_factory=Timing)  # election and heartbeat timeouts
    network: Network = field(default_factory=NullNetwork)
    # How a new node finds its cluster.
    plan: Plan = Standalone()  # noqa: RUF009 - an immutable tuple
    compaction_limits: CompactionLimits = CompactionLimits()  # noqa: RUF009 - an immutable tuple
    paging_limits: PagingLimits = PagingLimits()  # noqa: RUF009 - an immutable tuple
    spill_limits: SpillLimits = SpillLimits()  # noqa: RUF009 - an immutable tuple
    segment_bytes: int = SEGMENT_BYTES
    # This node's ``max_stored_bytes`` setting, which it reports to the other members.
    max_memory_bytes: int = sys.maxsize
    # The log formats that this node can read.
    formats: Formats = field(default_factory=lambda: FORMATS)
    new_log_format: int = NEWEST  # the log format that a new cluster starts with
    events: EventListener | None = None  # gets the events of applied entries
