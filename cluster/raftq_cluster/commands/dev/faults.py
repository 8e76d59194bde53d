"""Inject the faults of ``raftqd dev --faults``: partition the nodes, kill them, and start them again."""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Final

import click

from raftq_cluster.commands.dev.messages import exit_message
from raftq_cluster.commands.dev.processes import Child, start_nodes
from raftq_cluster.commands.dev.proxies import CLIENTS, Link, Proxies
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address
from raftq_cluster.net.file_descriptors import connections_that_fit

LEADER: Final = "leader"
ELECTION_TIMEOUT_S: Final = 30.0  # an election takes about a second, unless the machine is busy
_POLL_S: Final = 0.05
_REPLY_TIMEOUT_S: Final = 2.0
_CONNECTIONS: Final = 10_000  # the proxies hold every attempt to connect until its link is healed


class FaultError(Exception):
    """A command was not carried out. The message says why."""


class Faults:
    """Nodes behind proxies. Methods take the name of a node or ``LEADER``, and raise :class:`FaultError`."""

    def __init__(self, nodes: Sequence[Child], proxies: Proxies) -> None:
        self._nodes = {node.name: node for node in nodes}
        self._proxies = proxies
        self._cuts: set[Link] = set()
        self._killed: set[str] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the proxies and the nodes. Kill the nodes at the end, because they cannot drain in a partition.

        Raises:
            StartError: a node did not start.
        """
        connections_that_fit(_CONNECTIONS)
        try:
            await self._start(*self._nodes)
            yield
        finally:
            self._killed.update(self._nodes)
            await asyncio.gather(*(node.kill_and_wait() for node in self._nodes.values()))
            await self._proxies.close()

    async def isolate(self, node: str, *, clients: bool) -> str:
        """Cut a node off from its peers in both directions, and perhaps from the clients. Return its name."""
        name = await self._resolve(node)
        for other in {*self._nodes, *([CLIENTS] if clients else [])} - {name}:
            self._cuts |= {(name, other), (other, name)}
        await self._proxies.set_cuts(self._cuts)
        return name

    async def cut(self, source: str, target: str) -> Link:
        """Stop the data in one direction. Either end may be ``CLIENTS``. Return the names of both ends."""
        source, target = [
            end if end == CLIENTS else await self._resolve(end) for end in (source, target)
        ]
        if source == target:
            raise FaultError(f"both ends of the cut are {source}")
        self._cuts.add((source, target))
        await self._proxies.set_cuts(self._cuts)
        return source, target

    async def heal(self) -> None:
        """Remove all cuts."""
        self._cuts.clear()
        await self._proxies.set_cuts(self._cuts)

    async def kill(self, node: str) -> str:
        """Kill a node with SIGKILL. Return its name once it has exited."""
        name = await self._resolve(node)
        if not self._nodes[name].is_alive:
            raise FaultError(f"{name} is not running")
        self._killed.add(name)
        await self._nodes[name].kill_and_wait()
        return name

    async def start(self, node: str) -> str:
        """Start a node again, with its data. Return its name once it accepts connections."""
        name = await self._resolve(node)
        child = self._nodes[name]
        if child.is_alive:
            raise FaultError(f"{name} is already running")
        try:
            await self._start(name)
        except StartError as error:
            await child.kill_and_wait()
            self._proxies.stop_listening(name)
            raise FaultError(
                ": ".join(filter(None, (error.sentence, child.last_log_line)))
            ) from error
        return name

    async def _start(self, *names: str) -> None:
        self._killed.difference_update(names)
        for name in names:
            try:
                await self._proxies.listen(name)
            except OSError as error:
                raise StartError(f"the proxy of {name} cannot listen: {error.strerror}") from error
        await start_nodes([self._nodes[name] for name in names], self._on_exit)

    def _on_exit(self, child: Child, exit_code: int) -> None:
        self._proxies.stop_listening(child.name)
        if child.name not in self._killed:
            click.echo(f"raftqd: {exit_message(child.name, exit_code)}", err=True)

    async def _resolve(self, node: str) -> str:
        if node == LEADER:
            return await self._leader()
        if node not in self._nodes:
            raise FaultError(f"no node is named {node!r}: use {', '.join(self._nodes)} or {LEADER}")
        return node

    async def _leader(self) -> str:
        """Wait for a leader that a majority both reaches and follows. One that was just cut off may not know it yet."""
        majority = len(self._nodes) // 2 + 1
        with suppress(TimeoutError):
            async with asyncio.timeout(ELECTION_TIMEOUT_S):
                while eligible := [name for name in self._nodes if self._reach(name) >= majority]:
                    addresses = [routes["http"].node for routes in self._proxies.routes.values()]
                    leaders = await asyncio.gather(
                        *(asyncio.to_thread(_leader_known_at, address) for address in addresses)
                    )
                    for name in eligible:
                        if leaders.count(name) >= majority:
                            return name
                    await asyncio.sleep(_POLL_S)
                raise FaultError("there is no leader, because no running node reaches a majority")
        raise FaultError(f"no leader was elected within {ELECTION_TIMEOUT_S:.0f} s")

    def _reach(self, name: str) -> int:
        """Return with how many running nodes a node can exchange data, itself included."""
        return self._nodes[name].is_alive * sum(
            other.is_alive and self._cuts.isdisjoint({(name, other.name), (other.name, name)})
            for other in self._nodes.values()
        )


def _leader_known_at(node: Address) -> str:
    """Return the leader that a node knows; "" if it knows none, or does not respond."""
    with (
        closing(HTTPConnection(*node, timeout=_REPLY_TIMEOUT_S)) as connection,
        suppress(OSError, HTTPException),
    ):
        connection.request("GET", "/v1/cluster")
        return str(json.loads(connection.getresponse().read()).get("leader", ""))
    return ""
