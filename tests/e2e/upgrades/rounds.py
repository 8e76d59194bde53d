"""In each round, put the nodes under load, and restart one of them with the other version of raftq."""

import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

import raftq
from tests.chaos.load import Load
from tests.e2e.crash.cluster_rounds import ClusterRounds
from tests.support.processes.cluster import until
from tests.support.processes.node import COMMAND_S, child_environment

_EVERY_CALL: Final = Path(__file__).with_name("every_call.py")


class Versions(NamedTuple):
    """The environments that select two versions of raftq; None selects this checkout."""

    earlier: Mapping[str, str] | None
    later: Mapping[str, str] | None
    later_format: int  # the newest log format of ``later``


class UpgradeRounds(ClusterRounds):
    """A cluster that begins with the earlier of two versions.

    One node at a time is stopped or killed, and restarted with the other version. Between restarts, ``every_call.py``
    runs, alternating between the clients of the two versions.
    """

    every = 4

    def __init__(
        self, folder: Path, nodes: int, seed: int, versions: Versions, *flags: str
    ) -> None:
        super().__init__(folder, nodes, seed, *flags)
        self._versions = versions
        self._first_format = 0
        self._is_earlier = dict.fromkeys(self._cluster.nodes, True)
        for node in self._cluster.nodes.values():
            node.run_with(versions.earlier)
        self._next_end: Iterator[Callable[[str], None]] = cycle([self._stop, self._cluster.kill])
        self._next_client = cycle([versions.earlier, versions.later])
        self._order: list[str] = []

    async def change_versions(self, order: Sequence[str]) -> Load:
        """Switch the version of each node in ``order``, then finalize the upgrade, and then kill a random node.

        Each node must occur an odd number of times, so that all nodes end on the later version.
        """
        self._order = list(order)
        return await self.run(len(order) + 2)

    def _faults(self) -> list[Callable[[], list[str]]]:
        if self._order:
            return [self._change]
        return [self._kill_random_node if "allow" in self.done else self._allow]

    def _change(self) -> list[str]:
        name = self._order.pop(0)
        if len(self._order) % 2 == 0:
            self._use_every_call()
        until(self._is_settled, "the leader is in contact with all nodes")
        log_format = self._cluster.answer_of(name)["log_format"]
        self._first_format = self._first_format or log_format
        assert log_format == self._first_format
        next(self._next_end)(name)
        self._is_earlier[name] = not self._is_earlier[name]
        self._cluster[name].run_with(
            self._versions.earlier if self._is_earlier[name] else self._versions.later
        )
        return [name]

    def _stop(self, name: str) -> None:
        assert self._cluster[name].stop() == 0

    def _is_settled(self) -> bool:
        members = self._cluster.status(self._cluster.leader()).get("members", [])
        return len(members) == len(self._is_earlier) and all(
            0 <= member["last_contact_ms"] < 2_000 for member in members
        )

    def _use_every_call(self) -> None:
        command = [
            sys.executable, str(_EVERY_CALL), self._cluster.text_url(), f"call-{len(self.done)}"
        ]  # fmt: skip
        ran = subprocess.run(
            command,
            env=child_environment(next(self._next_client)),
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        assert ran.returncode == 0, ran.stderr

    def _allow(self) -> list[str]:
        with raftq.Client(self._cluster.text_url()) as client:
            # Retry, because finalizing is refused while any node's last status report is a few seconds old.
            until(lambda: not finalize(client), "the newest log format is allowed")
            assert client.cluster.status().log_format == self._versions.later_format
        return []


def finalize(client: raftq.Client) -> str:
    """Try to finalize an upgrade. Return why that was refused, or ""."""
    try:
        client.cluster.upgrade()
    except raftq.ChangeRefused as error:
        return str(error)
    return ""
