"""Run ``raftqd`` of either build so that its responses depend only on its requests, however busy the machine is.

Time, generated ids and random choices follow the file ``step`` in the working directory, which the test writes. Node n1
leads, and lists in the file ``trace`` what it logs. Each name that is patched here must exist in both builds.
"""

import sys
from collections import Counter
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from random import Random
from typing import Any, Final
from unittest.mock import patch

from raftq_cluster.__main__ import main
from raftq_cluster.backends.raft.consensus.environment import Timing  # where every version has it
from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.backends.raft.log_entries import proposals_command
from raftq_cluster.backends.waiting_claims import WaitingClaims
from raftq_cluster.codec.entries import decode_segment, split_entry
from raftq_cluster.core.transitions.log_time import begin_entry

_NEVER: Final = 10**6
_ids_by_request: Final = Counter[int]()
_add_waiting: Final = WaitingClaims.add


def _step() -> list[int]:
    """Return the number of the current request, and the time in milliseconds."""
    return [int(word) for word in Path("step").read_bytes().split()]


def _new_id() -> str:
    request = _step()[0]
    _ids_by_request[request] += 1
    return f"id{request:07}.{_ids_by_request[request]}"


def _trace(line: str) -> None:
    with Path("trace").open("a") as trace:
        trace.write(line + "\n")


def _traced_command(origins: Any, entry: bytes) -> bytes:
    for segment in split_entry(entry).segments:
        names = "+".join(type(operation).__name__ for operation in decode_segment(segment))
        if names != "Tick":  # timers submit ticks at any time
            _trace(f"{names} {len(segment)}")
    return proposals_command(origins, entry)


def _traced_wait(*arguments: Any) -> None:
    _add_waiting(*arguments)
    _trace("waiting 0")


def _begin_entry(state: Any, index: int, now_ms: int, _seed: int) -> None:
    state.grace.is_interrupted = False  # a stall of the machine would extend leases
    begin_entry(state, index, now_ms, Random(now_ms).getrandbits(64))


class _SteppedClock(LogClock):
    def wall_ns(self) -> int:
        return _step()[1] * 1_000_000

    def _advance_and_slew(self) -> None:
        self._log_ns = self.wall_ns()

    def ahead_of_wall_ms(self) -> int:
        return 0


if __name__ == "__main__":
    timing = Timing(max_election_s=1 if "n1" in sys.argv else _NEVER, step_down_s=_NEVER)
    # In the checkout that is compared, ``engine`` may be a module or a package.
    environment = resolve_name("raftq_cluster.node:NodeEnvironment")
    engine = resolve_name("raftq_cluster.backends.raft.engine")
    patch.object(getattr(engine, "engine", engine), "proposals_command", _traced_command).start()
    for name, replacement in {
        "node.NodeEnvironment": partial(environment, clock=_SteppedClock(), timing=timing),
        "backends.waiting_claims.WaitingClaims.add": _traced_wait,
        "core.transitions.log_time.begin_entry": _begin_entry,
        "service.service.id_source": lambda: _new_id,
        "backends.raft.backend.CONFIRM_S": _NEVER,
        "backends.raft.backend.READ_WAIT_S": _NEVER,
        "service.queue_gc.INTERVAL_S": _NEVER,
        "service.waiters.SPENT_KEYS_BATCH": _NEVER,
    }.items():
        patch(f"raftq_cluster.{name}", replacement).start()
    patch("pysyncobj.SyncObjConf.validate").start()  # it refuses so long an election timeout
    main()
