"""``scripts/e2e shards``: two shards on five machines, under clients that ask nodes of the other shard.

    main    m1 m2 m3       keeps /shop
    mail    m3 m4 m5       keeps /mail; m3 runs two nodes

The machines are network namespaces. The program kills the leader of ``mail`` and puts another node in its place. Then
it kills a majority. It says how long the clients had to wait, and whether a task was lost or done twice.
"""

import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import raftq
from tests.chaos.networks.api import TEXT
from tests.chaos.networks.namespaces import Namespaces, why_unavailable
from tests.chaos.raftqd import NAMESPACE
from tests.support.processes.node import NodeProcess

PROGRAM: Final = "tests.chaos.raftqd"
SHARDS: Final = {"main": ("m1", "m2", "m3"), "mail": ("m3", "m4", "m5")}
HTTP = 7677
PEER = 7678
TEXT_PORT = 7979
PORT_OFFSET: Final = 10  # is added to the ports of the second node of a machine
MAX_FAILOVER_S: Final = 1.0  # while a leader is killed
MAX_HEALTHY_S: Final = 0.5  # for the queues of a shard that is well
CALL_S: Final = 5.0  # as an App waits for a node
MAX_REFUSAL_S: Final = 6.0  # until a client knows that a shard can do nothing
# Until the last node of a shard knows that the others are gone. If it leads, it logs calls until it steps down, and their
# outcome is unknown.
DETECTION_S: Final = 2.5
OBSERVED_S: Final = 8.0
LEASE_S: Final = 5.0  # a task whose claim was lost with a node is free after that
PAUSE_S: Final = 0.1


class Member(NamedTuple):
    """A node, and where it listens."""

    id: str
    shard: str
    host: str
    ip: str
    port_offset: int  # is added to its ports

    def address(self, port: int) -> str:
        """Give the address of one of its ports, as HOST:PORT."""
        return f"{self.ip}:{port + self.port_offset}"


class Load:
    """A client that inserts tasks into a queue and does them, all through the same nodes."""

    def __init__(self, url: str, queue: str) -> None:
        self.error = ""  # the code of the last one
        self.is_stopping = False
        self.anomalies = 0  # tasks that were lost, or done twice
        self._url = url
        self._queue = queue
        self._longest_s = 0.0  # of a cycle
        self._begin_s = 0.0  # of this one
        self._inserted: set[str] = set()
        self._done = Counter[str]()
        self._maybe_deleted: set[str] = set()  # whose end has an unknown outcome

    def __str__(self) -> str:
        return f"{self.longest_s:.2f} s {self.error}".strip()

    @property
    def longest_s(self) -> float:
        """How long the client has waited at most, also if it still does."""
        return max(self._longest_s, time.monotonic() - self._begin_s)

    def reset_measurement(self) -> None:
        """Forget what was."""
        self._longest_s = 0.0
        self._begin_s = time.monotonic()
        self.error = ""

    async def run(self) -> None:
        """Work until ``is_stopping``."""
        async with raftq.AsyncClient(self._url, timeout=CALL_S) as client:
            while not self.is_stopping:
                self._begin_s = time.monotonic()
                try:
                    self._inserted.add((await client.put(self._queue, 1)).id)
                    await self._work(client)
                except raftq.RaftqError as error:
                    self.error = error.code
                self._longest_s = self.longest_s

    async def try_insert(self) -> str:
        """Make one more call to insert a task, and give the code of its error; "" if it succeeds."""
        async with raftq.AsyncClient(self._url, timeout=CALL_S) as client:
            try:
                await client.put(self._queue, 1)
            except raftq.RaftqError as error:
                return error.code
        return ""

    async def _work(self, client: raftq.AsyncClient) -> int:
        tasks = await client.claim(self._queue, limit=10, lease=LEASE_S)
        for task in tasks:
            try:
                await client.delete(task)
            except raftq.OutcomeUnknown:
                self._maybe_deleted.add(task.id)  # it is gone, or comes again
                raise
            self._done[task.id] += 1
        return len(tasks)

    async def drain_and_check(self) -> str:
        """Do what is left, and say what became of all tasks."""
        async with raftq.AsyncClient(self._url) as client:
            while (await client.queues(exact=[self._queue])) or await self._work(client):
                await self._work(client)
        lost = len(self._inserted - self._done.keys() - self._maybe_deleted)
        twice = sum(times > 1 for times in self._done.values())
        self.anomalies = lost + twice
        return f"{self._queue}: {len(self._done)} tasks done, {lost} lost, {twice} done twice"


class Shards:
    """The nodes of both shards."""

    def __init__(self, folder: Path, network: Namespaces) -> None:
        self.members = {
            f"{shard}-{host}": Member(
                f"{shard}-{host}",
                shard,
                host,
                network.client_address(host, TEXT)[0],
                PORT_OFFSET if (shard, host) == ("mail", "m3") else 0,
            )
            for shard, hosts in SHARDS.items()
            for host in hosts
        }
        self._folder = folder
        self._network = network
        self._file = folder / "shards.toml"
        self._write_file()
        self.processes: dict[str, NodeProcess] = {}
        for member in self.members.values():
            cluster = ",".join(
                f"{peer.id}={peer.address(PEER)}" for peer in self.members_of(member.shard)
            )
            self._make(member, "--initial-cluster", cluster)

    def members_of(self, shard: str) -> list[Member]:
        """Give the nodes of a shard."""
        return [member for member in self.members.values() if member.shard == shard]

    def _write_file(self) -> None:
        text = 'secret = "of shards that are tried"\n'
        for shard in SHARDS:
            text += f"[{shard}]\nnodes = {[member.address(PEER) for member in self.members_of(shard)]}\n"
        self._file.touch(0o600)
        self._file.write_text(text + 'prefixes = ["mail"]')

    def _make(self, member: Member, *flags: str) -> None:
        self.processes[member.id] = NodeProcess(
            self._folder / member.id, *flags, "--node-id", member.id, "--insecure",
            "--http", member.address(HTTP), "--text", member.address(TEXT_PORT), "--peer", member.address(PEER),
            "--shards", str(self._file), "--shard", member.shard,
            env={NAMESPACE: self._network.namespace(member.host)}, program=PROGRAM,
        )  # fmt: skip

    async def start(self, *ids: str) -> None:
        """Start nodes, and wait until they are ready."""
        await asyncio.gather(*[asyncio.to_thread(self.processes[id_].start) for id_ in ids])

    async def replace(self, dead: str) -> None:
        """Put a new node in the place of a dead one. The file of the shards does not name it."""
        lost = self.members.pop(dead)
        new = lost._replace(id=f"{dead}-new", port_offset=lost.port_offset + 2 * PORT_OFFSET)
        others = self.members_of(lost.shard)
        self._make(new, "--join", ",".join(peer.address(PEER) for peer in others))
        await self.start(new.id)
        async with raftq.AsyncClient(f"raftq://{others[0].address(TEXT_PORT)}") as client:
            await client.replace_member(dead, new.id)
        self.members[new.id] = new

    async def leader(self, shard: str) -> str:
        """Name the node that leads a shard."""
        while True:
            for member in self.members_of(shard):
                with suppress(raftq.RaftqError):
                    async with raftq.AsyncClient(f"raftq://{member.address(TEXT_PORT)}") as client:
                        if leader := (await client.cluster()).leader:
                            return leader
            await asyncio.sleep(PAUSE_S)


class Checker:
    """Says what was seen, and remembers whether all of it was good."""

    has_passed = True

    def record(self, observation: str, *, is_ok: bool) -> None:
        self.has_passed &= is_ok
        print(f"{'good' if is_ok else 'BAD '}  {observation}", flush=True)  # noqa: T201 - it is a program


async def run_scenario(network: Namespaces, folder: Path) -> bool:
    """Run everything, and tell whether all went well."""
    shards = Shards(folder, network)
    checker = Checker()
    url, other = (
        "raftq://" + ",".join(member.address(TEXT_PORT) for member in shards.members_of(name))
        for name in SHARDS
    )
    loads = [Load(url, "/shop"), Load(url, "/mail"), Load(other, "/sms")]
    try:
        await shards.start(*shards.members)
        running = [asyncio.create_task(load.run()) for load in loads]
        await kill_leader(shards, checker, loads)
        await kill_majority(shards, checker, loads)
        for load in loads:
            load.is_stopping = True
        await asyncio.gather(*running)
        for load in loads:
            checker.record(await load.drain_and_check(), is_ok=not load.anomalies)
    finally:
        for process in shards.processes.values():
            process.kill()
    return checker.has_passed


async def kill_leader(shards: Shards, checker: Checker, loads: Sequence[Load]) -> None:
    """Kill the leader of ``mail``, and replace it."""
    shop, mail, *_ = loads
    async with measuring(loads):
        pass
    checker.record(f"all is well: /shop {shop}, /mail {mail}", is_ok=True)

    leader = await shards.leader("mail")
    async with measuring(loads):
        shards.processes[leader].kill()
    is_ok = mail.longest_s < MAX_FAILOVER_S and shop.longest_s < MAX_HEALTHY_S
    checker.record(f"the leader of mail is killed: /shop {shop}, /mail {mail}", is_ok=is_ok)

    async with measuring(loads):
        await shards.replace(leader)
    is_ok = mail.longest_s < MAX_FAILOVER_S and shop.longest_s < MAX_HEALTHY_S
    checker.record(f"another node takes its place: /shop {shop}, /mail {mail}", is_ok=is_ok)


async def kill_majority(shards: Shards, checker: Checker, loads: Sequence[Load]) -> None:
    """Kill two of three nodes of ``mail``."""
    shop, mail, *_ = loads
    dead = [member.id for member in shards.members_of("mail")][:2]
    async with measuring(loads):
        for id_ in dead:
            shards.processes[id_].kill()
        await asyncio.sleep(DETECTION_S)
        called_s = time.monotonic()
        code = await mail.try_insert()
        elapsed_s = time.monotonic() - called_s
    checker.record(
        f"two of three nodes of mail are dead: /shop {shop}, /mail {code} after {elapsed_s:.2f} s",
        is_ok=code == "unavailable"
        and elapsed_s < MAX_REFUSAL_S
        and shop.longest_s < MAX_HEALTHY_S,
    )
    # A call that was on its way when they died may be done, so its outcome is unknown, as it is without shards.
    has_failed_promptly = (
        mail.error in {"unavailable", "outcome_unknown"} and mail.longest_s < MAX_REFUSAL_S
    )
    checker.record(f"the call that was on its way: /mail {mail}", is_ok=has_failed_promptly)
    await shards.start(*dead)


@asynccontextmanager
async def measuring(loads: Sequence[Load]) -> AsyncIterator[None]:
    """Measure how long the clients wait while something happens, and for a while after it."""
    for load in loads:
        load.reset_measurement()
    yield
    await asyncio.sleep(OBSERVED_S)


async def main() -> int:
    """Make the machines, and run the trial in the place of the clients."""
    if why := await why_unavailable():
        print(f"network namespaces cannot be made: {why}", file=sys.stderr)  # noqa: T201
        return 2
    network = Namespaces(sorted({host for hosts in SHARDS.values() for host in hosts}))
    try:
        await network.open()
        network.enter()
        with tempfile.TemporaryDirectory(prefix="raftq-shards-") as folder:
            return 0 if await run_scenario(network, Path(folder)) else 1
    finally:
        await network.close()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
