"""Five nodes on Raft, with faults of the network, the processes, the membership and a disk."""

from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.chaos import disks
from tests.chaos.cluster import ChaosCluster
from tests.chaos.faults.context import FaultContext
from tests.chaos.faults.schedule import FAULTS
from tests.chaos.networks.choice import choose_network
from tests.chaos.networks.namespaces import Namespaces
from tests.chaos.options import FAULT_GROUPS
from tests.chaos.recovery_checks import RecoveryChecks
from tests.chaos.report import say
from tests.soak import small_disk
from tests.soak.cluster import FAULT_S, SNAPSHOT_BYTES, STEADY_NODE, Injector, use_new_threads
from tests.soak.options import Options
from tests.soak.traffic import Traffic
from tests.support.processes.node import NodeProcess

NODES: Final = 5
HOSTS: Final = ("n1", "n2", "n3", "n4", "n5", "s1")  # the last is for a node that joins
_FAULTS: Final = (*FAULT_GROUPS["partitions"], "half_open", "delay", "kill", "kill_minority", "pause",
                  "rolling_restart", "transfer", "replace")  # fmt: skip
_DISK_BYTES_PER_TASK: Final = 1_000  # for two snapshots, and the longer log between them


class RaftCluster:
    """Implements ``Cluster``. ``note`` prints what a fault does."""

    _cluster: ChaosCluster

    def __init__(
        self, options: Options, folder: Path, traffic: Traffic, note: Callable[[str], None]
    ) -> None:
        self._options, self._folder = options, folder
        self._traffic, self._note = traffic, note

    async def start(self, stack: AsyncExitStack) -> str:
        network = await choose_network(list(HOSTS), say)
        stack.push_async_callback(network.close)
        await network.open()
        if isinstance(network, Namespaces):
            network.enter()
        use_new_threads()  # only new ones are in the namespace
        disks.remove_leftovers()
        if not (can_mount := disks.can_mount(self._folder)):
            say("leaving out disk_full: mounting a tmpfs needs root")
        cluster = self._cluster = ChaosCluster(
            self._folder, network, HOSTS, NODES, self._traffic.report,
            has_disks=False, small_disk=small_disk.NODE if can_mount else "",
            snapshot_bytes=SNAPSHOT_BYTES,
        )  # fmt: skip
        stack.callback(cluster.close, keep=True)
        await cluster.start_all()
        if can_mount:
            state_bytes = _DISK_BYTES_PER_TASK * (self._options.waiting + self._options.schedules)
            cluster.nodes[small_disk.NODE].disk.resize(disks.DISK_BYTES + state_bytes)
        cluster.nodes[STEADY_NODE].is_reserved = True  # so only faults of the network hit it
        return f"{NODES} nodes with {network.name}"

    def processes(self) -> dict[str, NodeProcess]:
        return self._cluster.processes()

    def address(self, node: str, listener: str) -> str:
        return self._cluster.address(node, listener)

    def all_addresses(self, listener: str) -> list[str]:
        addresses = (self._cluster.network.client_address(host, listener) for host in HOSTS)
        return [f"{ip}:{port}" for ip, port in addresses]

    def starts(self) -> int:
        return self._cluster.starts()

    def faults(self) -> dict[str, Injector]:
        context = FaultContext(self._cluster, self._note)
        context.is_over = self._traffic.is_over
        faults = {name: FAULTS[name] for name in _FAULTS}
        if self._cluster.nodes[small_disk.NODE].disk.is_mounted:
            faults["disk_full"] = partial(small_disk.fill, self._traffic)
            faults["replace"] = small_disk.replace_another
        return {name: partial(inject, context) for name, inject in faults.items()}

    def producers(self) -> list[Coroutine[Any, Any, None]]:
        return []

    async def watch(self) -> None:
        await self._cluster.watch()

    async def recover(self) -> None:
        await self._recovery_checks().wait_until_healthy(FAULT_S)

    async def verify(self) -> None:
        await self._recovery_checks().verify()

    def _recovery_checks(self) -> RecoveryChecks:
        cluster = self._cluster

        def address(id_: str, listener: str) -> tuple[str, int]:
            return cluster.network.client_address(cluster.host_of(id_), listener)

        return RecoveryChecks(cluster, address, self._traffic.report, lambda: False)
