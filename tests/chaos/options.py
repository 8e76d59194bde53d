"""The command line of ``scripts/chaos``.

Imports only the standard library, so that ``--help`` works before anything is installed.
"""

import argparse
import math
import time
from typing import Final, NamedTuple

ROUND_S: Final = 40.0  # how long a round injects faults; healing and checking take extra time
OUTAGE_S: Final = 40.0
NO_FAULTS: Final = "none"
LONG_PAUSE: Final = "long_pause"  # a fault that takes so long that it is in no group
LONG_PAUSE_S: Final = 320.0  # idempotency keys live for 300 s

FAULT_GROUPS: Final = {
    "partitions": {
        "split": "separate a minority from the majority; clients reach both sides",
        "isolate_leader": "separate the leader from all other nodes",
        "one_way": "drop a node's packets in one direction only",
        "bridge": "separate two groups of nodes, while one node still reaches both",
        "flapping": "disconnect and reconnect a node several times",
        "lose_clients": "separate the clients from one node",
    },
    "network": {
        "slow": "add latency, packet loss and a bandwidth limit",
        "delay": "make round trips take 80 or 150 ms, and then kill a node",
        "bandwidth": "limit all links to 20 Mbit/s, and send a large request",
        "half_open": "kill a node behind a partition, which leaves half-open connections",
    },
    "processes": {
        "kill": "kill a node with SIGKILL, and restart it",
        "kill_minority": "kill as many nodes at once as the cluster tolerates",
        "pause": "freeze a node with SIGSTOP for longer than an election",
        "restart_all": "kill or stop all nodes at once",
        "outage": f"kill a majority or all nodes for {OUTAGE_S:g} seconds",
        "rolling_restart": "restart the nodes one at a time with SIGTERM",
    },
    "disks": {
        "disk_full": "fill a node's disk (needs root, to mount a tmpfs)",
        "backlog": "end the round by filling unequal disks with tasks, and draining them",
        "disk_hangs": "block every fsync of a node for 12 seconds",
        "disk_slow": "delay each fsync of a node by up to a second",
        "all_disks_slow": "delay each fsync of all nodes by 0.7 s, and kill the leader",
        "restore": "lose all disks at the end of the round, and restore a backup",
    },
    "clocks": {
        "clock_jump": "step a node's wall clock by up to an hour",
        "clock_drift": "run a node's wall clock up to 50 % too fast or too slow",
        "clock_at_start": "restart a node with a wrong wall clock",
    },
    "load": {
        "due_together": "make 20,000 tasks ready at almost the same time",
        "large_results": "let 16 jobs return 1.5 MB each at once, at 40 Mbit/s",
        "few_descriptors": "exhaust a node's file descriptors",
    },
    "membership": {
        "transfer": "transfer the leadership",
        "replace": "add a new node, and remove an old one",
    },
}
POSTGRES_FAULT_GROUPS: Final = {
    "connections": {
        "cut_connections": "reset all connections to the database several times",
        "blackhole": "drop the data of all open connections for 9 seconds",
        "terminate": "end server processes with pg_terminate_backend",
        "restart_pooler": "kill a PgBouncer with SIGKILL, and restart it",
    },
    "servers": {
        "crash_primary": "stop the primary without a checkpoint, and restart it",
        "stop_standby": "stop the synchronous standby for up to 9 seconds",
        "promote": "destroy the primary, promote the standby, and add a new one",
        "lose_primary": "like promote, but the old primary's address goes silent",
        "primary_returns": "like promote, but the old primary restarts and accepts writes",
        "outage": f"stop the primary for {OUTAGE_S:g} seconds",
        "freeze_primary": f"pause the primary with SIGSTOP for {OUTAGE_S:g} seconds",
        "isolate_node": "cut a node off from the database during a large reply",
        "pause_node": "freeze a node with SIGSTOP during a large reply",
        "kill_node": "kill a node with SIGKILL, and restart it",
    },
    "load": {"large_results": "let 16 jobs return 1.5 MB each at once"},
}

_DESCRIPTION: Final = f"""\
Start a cluster of real raftqd processes on this machine, inject faults while
clients of every protocol use it, and check raftq's guarantees against the
history of their requests. An application with default settings runs jobs,
workflows and streams meanwhile, and must not notice a single network or crash
fault. Other programs set, replace, pause, trigger and delete schedules.

A run consists of rounds of up to {ROUND_S:g} seconds. After each round, all faults are
healed and the checks run. The report ends with one line for each guarantee,
and a verdict.

You need Linux. As root, each node runs in its own network namespace, and
missing tools (iproute2, nftables) are installed with apt. Otherwise, faults of
the network are injected by TCP proxies on loopback, and no disk is filled.

With --backend postgres, at least four nodes use a PostgreSQL primary with a
synchronous standby: by a virtual address or a list of both, and each directly
or through PgBouncer. Further clients insert by SQL. Faults come one at a time.
While a node is paused or cut off, the others must keep writing. Missing
programs are fetched with apt.
"""
_SHARDS: Final = """tests of two shards, which take none of the options above:
  --shards                     kill nodes under load, and report how long clients waited
  --shard-moves [--seconds N]  move a busy prefix while leaders and the command are killed"""
_EXIT_CODES: Final = """\
exit codes:
  0    PASSED: no guarantee was violated
  1    FAILED: a guarantee was violated
  2    the command line is invalid
  3    INCONCLUSIVE: the test harness failed, which says nothing about raftq
  130  interrupted

A run that does not pass keeps its logs, histories and data directories, and
prints the command that repeats its fault schedule. The seed fixes the schedule,
but not the timing of real processes.
"""


class Options(NamedTuple):
    """The parameters of one run: enough to repeat its fault schedule."""

    seed: int
    nodes: int = 3
    minutes: float = 1.0
    faults: tuple[str, ...] = ()  # names of faults or of groups; empty means all
    proxies: bool = False  # use TCP proxies even if network namespaces are available
    mutant: str = ""  # a bug to inject into the nodes
    only: int = 0  # run only this round, counted from 1
    keep: bool = False
    out: str = ""
    # Whether every round injects only one fault at a time.
    alone: bool = False
    backend: str = "raft"
    # The path of the HTML report, or "" for no report.
    report: str = ""
    balancer: bool = False  # the application reaches the nodes through HAProxy

    @property
    def fault_groups(self) -> dict[str, dict[str, str]]:
        """The faults that apply to the backend."""
        return POSTGRES_FAULT_GROUPS if self.backend == "postgres" else FAULT_GROUPS

    @property
    def node_count(self) -> int:
        """The number of nodes. A PostgreSQL run has at least four, to test four ways of connecting to the database."""
        return max(self.nodes, 4) if self.backend == "postgres" else self.nodes

    @property
    def rounds(self) -> int:
        """The number of rounds. ``LONG_PAUSE`` follows them, and needs none if it is the only fault."""
        if self.faults == (LONG_PAUSE,):
            return 0
        return max(1, math.ceil(self.minutes * 60 / ROUND_S))

    def fault_names(self) -> list[str]:
        """Return the selected faults of the rounds, with each group replaced by its members."""
        given = [it for it in self.faults or self.fault_groups if it not in (NO_FAULTS, LONG_PAUSE)]
        names = (fault for name in given for fault in self.fault_groups.get(name, (name,)))
        return list(dict.fromkeys(names))

    def command(self, number: int = 0) -> str:
        """Return the command that repeats the schedule of the run, or of one round."""
        parts = [f"scripts/chaos --seed {self.seed} --nodes {self.nodes}",
                 f"--minutes {self.minutes:g}"]  # fmt: skip
        if self.backend != "raft":
            parts.append(f"--backend {self.backend}")
        if self.faults:
            parts.append(f"--faults {','.join(self.faults)}")
        if self.proxies:
            parts.append("--proxies")
        if self.balancer:
            parts.append("--balancer")
        if self.alone:
            parts.append("--alone")
        if self.mutant:
            parts.append(f"--mutant {self.mutant}")
        if number or self.only:
            parts.append(f"--round {number or self.only}")
        return " ".join(parts)


def _fault_help() -> str:
    lines = []
    for title, groups in (("", FAULT_GROUPS), (" with --backend postgres", POSTGRES_FAULT_GROUPS)):
        lines.append(f"faults{title}, by group:")
        for group, faults in groups.items():
            lines += [f"  {group}", *(f"    {name:17}{effect}" for name, effect in faults.items())]
    effect = f"after the rounds, freeze a node with writes in its sockets for {LONG_PAUSE_S:g} s"
    lines += ["only if you name it, on both backends:", f"    {LONG_PAUSE:17}{effect}"]
    return "\n".join(lines)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/chaos", description=_DESCRIPTION, epilog=f"{_fault_help()}\n\n{_SHARDS}\n\n{_EXIT_CODES}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    add = parser.add_argument
    add("--backend", default="raft", choices=("raft", "postgres"),
        help="where the nodes keep the log (default raft)")  # fmt: skip
    add("--nodes", type=int, default=3, choices=(3, 5), help="size of the cluster (default 3)")
    add("--minutes", type=float, default=1.0, help="how long to inject faults (default 1)")
    add("--faults", default="", metavar="A,B",
        help="faults or groups from the list below, or 'none' (default: all)")  # fmt: skip
    add("--seed", type=int, default=time.time_ns() % 2**32,
        help="seed of the fault schedule (default: random)")  # fmt: skip
    add("--alone", action="store_true",
        help="inject one fault at a time in all rounds, not only in every second one")  # fmt: skip
    add("--balancer", action="store_true",
        help="give the application one address, that of HAProxy in front of all nodes")  # fmt: skip
    add("--proxies", action="store_true", help="use TCP proxies even as root")
    add("--round", type=int, default=0, metavar="N", help="run only round N of the schedule")
    add("--mutant", default="", metavar="NAME",
        help="inject a bug, such as commit_alone, to see the checks catch it")  # fmt: skip
    add("--keep", action="store_true", help="keep the files even if the run passes")
    add("--out", default="", metavar="DIR", help="new or empty directory for the files")
    add("--report", default="build/chaos.html", metavar="FILE",
        help="the HTML report with charts (default build/chaos.html; '' for none)")  # fmt: skip
    return parser


def arguments() -> Options:
    """Parse the command line. Exits with code 2 if it is invalid."""
    parser = _parser()
    given = parser.parse_args()
    if not 0 < given.minutes < math.inf:
        parser.error("--minutes must be a positive number")
    names = tuple(name for name in given.faults.split(",") if name)
    options = Options(given.seed, given.nodes, given.minutes, names, given.proxies, given.mutant,
                      given.round, given.keep, given.out, given.alone, given.backend,
                      given.report, given.balancer)  # fmt: skip
    if given.backend == "postgres" and (
        given.alone or given.balancer or given.proxies or given.mutant or given.round
    ):
        parser.error("--alone, --balancer, --proxies, --mutant and --round need --backend raft")
    if not 0 <= options.only <= options.rounds:
        parser.error(f"--round: {given.minutes:g} minutes have rounds 1 to {options.rounds}")
    if unknown := set(options.fault_names()).difference(*options.fault_groups.values()):
        parser.error(f"unknown fault {', '.join(sorted(unknown))}; --help lists all faults")
    return options


if __name__ == "__main__":
    arguments()
