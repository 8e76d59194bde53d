"""Under load, upgrade a deployment, roll it back, upgrade it again, and finalize the upgrade."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import chain, cycle
from pathlib import Path
from random import Random
from typing import Final

import raftq
from tests.chaos.faults.context import FaultContext
from tests.chaos.faults.schedule import Injector
from tests.chaos.load import Load
from tests.chaos.report import say
from tests.chaos.schedules import changing_schedules
from tests.e2e.upgrades.application import Application
from tests.e2e.upgrades.cluster import MixedCluster, until_solved
from tests.e2e.upgrades.setups import LOAD_PREFIX, SETUPS, Setup, Site
from tests.e2e.upgrades.versions import Version
from tests.workloads.drivers import Refusal
from tests.workloads.http import V1Http
from tests.workloads.roles import LargeProducer
from tests.workloads.sql import SqlProducer

_CALLS: Final = 100  # the load before each restart and each fault


class _SlowLargeProducer(LargeProducer):
    """Inserts so rarely that the values which are left after a long run fit into one listing."""

    think_s = 2.0


def finalize(client: raftq.Client) -> str:
    """Try to finalize an upgrade. Return why that was refused, or ""."""
    try:
        client.cluster.upgrade()
    except raftq.ChangeRefused as error:
        return str(error)
    return ""


async def _try_to_finalize(cluster: MixedCluster) -> str:
    def attempt() -> str:
        with raftq.Client(cluster.text_url()) as client:
            return finalize(client)

    return await asyncio.to_thread(attempt)


class UpgradeRounds:
    """The upgrade of one deployment from ``earlier`` to ``later``, with its files in ``folder``."""

    _setup: Setup

    def __init__(self, folder: Path, earlier: Version, later: Version, seed: int) -> None:
        self._folder = folder
        self._earlier = earlier
        self._later = later
        self._log_format = earlier.log_format
        self._rng = Random(seed)
        self._began_s = time.monotonic()
        self._counts = Counter[str]()
        self._is_killed = cycle([False, True])
        self._load = Load(f"/{LOAD_PREFIX}/", self._ids_for_load, self._address, str(seed))
        large = _SlowLargeProducer(self._load, "large", Random(seed), V1Http(self._address))
        self._load.add_client(large)
        self._application = Application(folder, [earlier, later], self._addresses, Random(seed))

    async def run(self, name: str) -> list[str]:
        """Upgrade the deployment with this name in ``SETUPS``, and return the violations."""
        load = self._load
        async with AsyncExitStack() as stack:
            site = Site(self._folder, stack, load.report, self._earlier, self._later)
            self._setup = await SETUPS[name](site)
            for cluster in self._setup.clusters:
                stack.callback(cluster.close, keep=True)
                stack.callback(asyncio.create_task(cluster.watch()).cancel)
            try:
                await self._run()
            except* (AssertionError, raftq.RaftqError) as errors:
                for error in errors.exceptions:
                    load.report(f"{type(error).__name__}: {error}")
        counts = ", ".join(f"{count} {what}" for what, count in self._counts.items())
        self._note(f"{load.summary()}; {counts}")
        return load.findings

    async def _run(self) -> None:
        load = self._load
        await asyncio.gather(*[cluster.start_all() for cluster in self._setup.clusters])
        if self._setup.dsn:
            load.add_client(SqlProducer(load, "sql", Random(self._rng.random()), self._setup.dsn))
        await self._check_nodes()
        await load.begin()
        calls = self._folder / "schedules.txt"
        try:
            async with (
                changing_schedules(load, self._address, calls, self._counts) as note_healing,
                asyncio.TaskGroup() as group,
            ):
                group.create_task(self._application.run())
                await self._upgrade()
                note_healing()
                self._application.is_stopping = True
        finally:
            await load.finish()
        await self._check_nodes()
        self._counts.update(self._application.check())
        # The clients' last requests may still be in flight. A graceful restart completes them before the check.
        for cluster in self._setup.clusters:
            await asyncio.gather(*map(cluster.stop, cluster.nodes))
            await cluster.start_all()
        await self._check_nodes()
        if len(self._setup.clusters) > 1:
            # Every shard refuses a request for a deleted task, so the refusal can have the index of another log.
            for call in load.history.calls:
                if isinstance(call.outcome, Refusal):
                    call.index = 0
        await load.check()

    async def _upgrade(self) -> None:
        earlier, later, setup = self._earlier, self._later, self._setup
        partitions = cycle(self._rng.sample(setup.partitions, len(setup.partitions)))
        kills = cycle(self._rng.sample(setup.kills, len(setup.kills)))
        faults = chain.from_iterable(zip(partitions, kills, strict=False))
        await self._wait_for_clients(later)
        if setup.prepare:
            await setup.prepare()
        await self._roll(later, faults, clients=[earlier, later])
        await self._wait_for_clients(earlier)
        await self._roll(earlier, faults)
        await self._roll(later, faults)
        await self._finalize()
        turn = self._application.turn
        await self._inject(next(faults), next(faults))
        await self._application.wait_for_turn(earlier, turn)

    async def _roll(
        self, version: Version, faults: Iterator[Injector], clients: Sequence[Version] = ()
    ) -> None:
        """Restart each node with ``version``, and inject one of ``faults`` after the first and before the last.

        The nodes stay mixed until the application has had a whole turn with each of the versions ``clients``.
        """
        for cluster in self._setup.clusters:
            cluster.joining_version = version
        await self._switch(self._rng.choice(self._behind(version)), version)
        turn = self._application.turn
        changes = self._setup.changes
        with_fault = {len(self._behind(version)), 1}  # how many nodes are behind then
        while behind := self._behind(version):
            await self._check_refusal()
            if len(behind) in with_fault:
                await self._inject(next(faults), *changes)
            changes = ()
            behind = self._behind(version)  # a change can replace such a node
            for client in clients if len(behind) == 1 else ():
                await self._application.wait_for_turn(client, turn)
            if behind:
                await self._switch(self._rng.choice(behind), version)

    def _behind(self, version: Version) -> list[str]:
        versions = [item for it in self._setup.clusters for item in it.versions().items()]
        return [id_ for id_, installed in versions if installed != version]

    async def _switch(self, id_: str, version: Version) -> None:
        cluster = self._cluster_of(id_)
        await self._load.wait_for_calls(_CALLS)
        is_killed = next(self._is_killed)
        self._note(f"{id_} is {'killed' if is_killed else 'stopped'}, and gets {version.number}")
        if is_killed:
            cluster.kill(id_)
        else:
            await cluster.stop(id_)
        cluster.install(id_, version)
        await cluster.start(id_)
        self._counts["changes of version"] += 1
        await self._check_nodes()

    async def _inject(self, *faults: Injector) -> None:
        for fault in faults:
            await self._load.wait_for_calls(_CALLS)
            self._note(f"fault: {fault.__name__}")
            await fault(FaultContext(self._rng.choice(self._setup.clusters), self._note), self._rng)
            self._counts["faults"] += 1
            await self._check_nodes()

    async def _wait_for_clients(self, version: Version) -> None:
        self._note(f"waiting for the clients and workers of {version.number}")
        await self._application.wait_for_turn(version, self._application.turn)

    async def _check_nodes(self) -> None:
        """Check that the nodes have recovered and agree, and end the run after a violation."""
        for cluster in self._setup.clusters:
            assert not self._load.findings, "the run ends at its first violation"
            await cluster.settle(self._log_format)
            await cluster.compare_digests()
            self._counts["comparisons of digests"] += 1

    async def _check_refusal(self) -> None:
        """Check that a cluster refuses to finalize if it is mixed, or ahead of a whole shard.

        This also shows that the nodes run different code.
        """
        clusters = self._setup.clusters
        formats = [{version.log_format for version in it.versions().values()} for it in clusters]
        for cluster, own in zip(clusters, formats, strict=True):
            if len(own) > 1 or max(own) > min(map(max, formats)):
                assert await _try_to_finalize(cluster), "the upgrade was finalized too early"

    async def _finalize(self) -> None:
        """Finalize the upgrade, and check that the earlier version then refuses the data, and leaves it intact."""
        self._note("finalizing")
        self._log_format = self._later.log_format
        for cluster in self._setup.clusters:
            await self._load.wait_for_calls(_CALLS)
            await until_solved(partial(_try_to_finalize, cluster))
        await self._check_nodes()
        if self._earlier.log_format < self._log_format:
            id_ = self._rng.choice(self._ids())
            cluster = self._cluster_of(id_)
            await cluster.stop(id_)
            cluster.install(id_, self._earlier)
            refusal = await cluster.refusal_of(id_)
            assert "newer" in refusal, f"the earlier version has ended with: {refusal}"
            cluster.install(id_, self._later)
            await cluster.start(id_)
            await self._check_nodes()

    def _ids(self) -> list[str]:
        return [id_ for cluster in self._setup.clusters for id_ in cluster.nodes]

    def _ids_for_load(self) -> list[str]:
        """Return the nodes of the load's own shard, because the checkers need the indexes and keys of one log."""
        return list(self._setup.clusters[-1].nodes)

    def _cluster_of(self, id_: str) -> MixedCluster:
        """Return the cluster of a current or removed node."""
        first, *others = self._setup.clusters
        return next((cluster for cluster in others if id_ in cluster.nodes), first)

    def _address(self, id_: str, listener: str) -> tuple[str, int]:
        cluster = self._cluster_of(id_)
        return cluster.network.client_address(cluster.host_of(id_), listener)

    def _addresses(self, listener: str) -> list[str]:
        return [self._cluster_of(id_).address(id_, listener) for id_ in self._ids()]

    def _note(self, message: str) -> None:
        say(f"{time.monotonic() - self._began_s:7.1f}  {message}")
