"""The clocks, random numbers and settings that the engine gets from outside, so that tests can control them."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.raft.consensus.wrapper_api import Timing
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.codec.formats import FORMATS, Formats
from raftq_cluster.core.rules import FIRST


def _always_may_lead() -> bool:
    return True


def _always_may_append(_size_bytes: int) -> bool:
    return True


def always_eligible(_voter: str) -> bool:
    """Consider every voter eligible for leadership."""
    return True


@dataclass(frozen=True, kw_only=True, slots=True)
class Environment:
    """Clocks, random numbers, timeouts, log formats, and predicates that decide which nodes may lead and follow.

    ``random`` generates the seeds of log entries and the election timeouts.
    """

    clock: LogClock
    random: Random
    monotonic: Callable[[], float] = time.monotonic  # seconds
    freezes: FreezeDetector = field(default_factory=FreezeDetector)
    timing: Timing = field(default_factory=Timing)
    # Whether the state of this node's clock allows it to start an election; see ``ClockMonitor.may_lead``.
    may_lead: Callable[[], bool] = _always_may_lead
    # Whether this node, as a follower, accepts entries of this size. It refuses them when it is low on disk space.
    may_append: Callable[[int], bool] = _always_may_append
    formats: Formats = field(default_factory=lambda: FORMATS)
    new_log_format: int = FIRST  # the log format that a new cluster starts with
    # Whether another voter has a correct clock and free disk space. A leadership transfer prefers such voters.
    is_eligible: Callable[[str], bool] = always_eligible
