"""Lay out the nodes of ``raftqd dev``: check the options, and choose each node's ports, data directory and shard.

``raftqd dev`` reserves each port while it runs: it binds a socket to the port, but does not listen. So it notices a
taken port before it starts anything, and the kernel does not hand out a killed node's port as a free one. The node can
still listen there, because both sockets set SO_REUSEADDR. So could any other server that asks for this very port.
macOS does not allow that, so there the ports are released before the nodes start.

Several nodes keep their peer addresses from one run to the next, whatever ``--peer`` says. They have stored each
other's addresses, and would not find each other if all of them moved at once.
"""

import errno
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from raftq_cluster import platforms
from raftq_cluster.commands.dev.proxies import Route
from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.settings import Address

MAX_NODES: Final = 7  # the maximum number of voters in a cluster
SHARDS: Final = ("main", "mail")  # their names; two are enough to demonstrate sharding
PORT_STEP: Final = 10  # the difference between the ports of one node and the next
_PROTOCOLS: Final = ("http", "text", "peer")
_NODE_FILE: Final = "node.toml"  # in the data directory of every node
# File in the parent directory of several nodes. It keeps their peer addresses for the next run.
_PEERS_FILE: Final = "dev-peers"


class DevOptions(NamedTuple):
    """The options of ``raftqd dev``. The addresses are those of the first node."""

    memory: bool
    data_dir: str | None
    nodes: int  # the number of nodes in each shard
    http: str
    text: str
    peer: str
    shards: int = 1
    faults: bool = False

    @property
    def processes(self) -> int:
        """The number of nodes in all shards together."""
        return self.nodes * self.shards


class NodeLayout(NamedTuple):
    """The addresses and the data directory of one node."""

    node_id: str
    http: Address
    text: Address
    peer: Address
    data_dir: Path
    shard: str  # the same for all nodes if there is only one


def cluster_url(layouts: Sequence[NodeLayout]) -> str:
    """Return the URL that lists all nodes."""
    return "raftq://" + ",".join(str(node.text) for node in layouts)


def http_url(layouts: Sequence[NodeLayout]) -> str:
    """Return the URL that lists all nodes for HTTP, which the clients of all languages speak."""
    return "http://" + ",".join(str(node.http) for node in layouts)


def check_options(options: DevOptions) -> None:
    """Validate the options.

    Raises:
        StartError: an option is invalid; the message names its flag.
    """
    if not 1 <= options.nodes <= MAX_NODES:
        raise _usage_error(f"--nodes: {options.nodes} is not from 1 to {MAX_NODES}")
    if options.nodes % 2 == 0:
        raise _usage_error(
            f"--nodes: {options.nodes} nodes tolerate no more failures than {options.nodes - 1}:"
            f" give an odd number, {options.nodes - 1} or {options.nodes + 1}"
        )
    if not 1 <= options.shards <= len(SHARDS):
        raise _usage_error(f"--shards: {options.shards} is not from 1 to {len(SHARDS)}")
    if options.faults and options.shards > 1:
        raise _usage_error("--faults runs one shard, so --shards is not allowed")
    if options.faults and options.nodes == 1:
        raise _usage_error("--faults needs a cluster: pass --nodes 3, 5 or 7")
    if options.memory and options.data_dir:
        raise _usage_error("--memory: nothing is persisted, so --data-dir is not allowed")
    if options.data_dir:
        _check_directory(Path(options.data_dir), options.processes)


def _check_directory(folder: Path, processes: int) -> None:
    """Reject a data directory that was created for another number of nodes."""
    stored_nodes = sum(path.parent.name[1:].isdigit() for path in folder.glob(f"n*/{_NODE_FILE}"))
    if (folder / _NODE_FILE).exists():
        stored_nodes = 1
    if stored_nodes and stored_nodes != processes:
        # A shard has an odd number of nodes, so an even number means two shards.
        size = stored_nodes if stored_nodes % 2 else f"{stored_nodes // 2} --shards 2"
        raise _usage_error(
            f"--data-dir: {folder} holds the data of --nodes {size}: pass these flags, or use another directory"
        )


@contextmanager
def reserve_ports(options: DevOptions, folder: Path) -> Iterator[list[NodeLayout]]:
    """Yield the addresses and directories of all nodes, and reserve their ports until the context exits.

    ``folder`` is the data directory of a single node, or the parent of the data directories of several. Several
    nodes get the peer addresses in its ``_PEERS_FILE``, which is written here.

    Raises:
        StartError: an address is malformed, is not a loopback address, or is in use.
    """
    requested = _requested_addresses(options)
    previous_peers = _previous_peers(folder)
    for addresses, peer in zip(requested, previous_peers, strict=False):  # none in the first run
        addresses["peer"] = peer
    with ExitStack() as sockets:
        layouts = []
        for number, addresses in enumerate(requested):
            bound = {}
            for name, address in addresses.items():
                # Errors name the flag that has chosen the address.
                flag = "--data-dir" if address in previous_peers else f"--{name}"
                sock = sockets.enter_context(_reserve(address, flag))
                bound[name] = Address(address.host, sock.getsockname()[1])
            node_id = f"n{number + 1}"
            data_dir = folder if options.processes == 1 else folder / node_id
            shard = SHARDS[number // options.nodes]
            layouts.append(NodeLayout(node_id=node_id, data_dir=data_dir, shard=shard, **bound))
        if options.processes > 1:
            text = "".join(f"{layout.peer}\n" for layout in layouts)
            (folder / _PEERS_FILE).write_text(text, encoding="ascii")
        if not platforms.can_share_port():
            sockets.close()
        yield layouts


@contextmanager
def reserve_routes(layouts: Sequence[NodeLayout]) -> Iterator[dict[str, dict[str, Route]]]:
    """Yield the routes for ``Proxies``, which take the addresses of ``layouts``. Reserve free ports for the nodes."""
    with ExitStack() as sockets:

        def route(proxy: Address) -> Route:
            sock = sockets.enter_context(_reserve(Address(proxy.host, 0), "--faults"))
            return Route(proxy, Address(proxy.host, sock.getsockname()[1]))

        routes = {
            layout.node_id: {name: route(getattr(layout, name)) for name in _PROTOCOLS}
            for layout in layouts
        }
        if not platforms.can_share_port():
            sockets.close()
        yield routes


def _requested_addresses(options: DevOptions) -> list[dict[str, Address]]:
    """Return the addresses that the flags give to each node, by protocol."""
    firsts = {name: _parse_loopback(name, getattr(options, name)) for name in _PROTOCOLS}
    requested = [
        {name: _nth_address(name, first, number) for name, first in firsts.items()}
        for number in range(options.processes)
    ]
    # Reserving would not notice this, because sockets with SO_REUSEADDR can share a port until one listens.
    fixed = [address for node in requested for address in node.values() if address.port]
    for address in fixed:
        if fixed.count(address) > 1:
            raise _usage_error(f"--http, --text and --peer give the nodes {address} twice")
    return requested


def _previous_peers(folder: Path) -> list[Address]:
    """Return the peer addresses of the previous run; [] if there was none."""
    try:
        lines = (folder / _PEERS_FILE).read_text(encoding="ascii").splitlines()
        return [Address.parse(line) for line in lines]
    except FileNotFoundError:
        return []
    except (OSError, ValueError) as error:
        raise StartError(f"--data-dir: {folder / _PEERS_FILE} cannot be read: {error}") from error


def _parse_loopback(name: str, text: str) -> Address:
    try:
        address = Address.parse(text)
    except ValueError:
        raise _usage_error(f"--{name}: {text!r} is not HOST:PORT") from None
    if not address.is_loopback:
        raise _usage_error(
            f"--{name}: raftqd dev only listens locally, and {address} is not on loopback"
        )
    return address


def _nth_address(name: str, first: Address, number: int) -> Address:
    """Return the address of the node with this index, counted from 0. Port 0 stays 0."""
    if first.port == 0:
        return first
    port = first.port + PORT_STEP * number
    if port > 65_535:
        raise _usage_error(f"--{name}: {first} leaves no ports for {number} nodes after the first")
    return Address(first.host, port)


def _reserve(address: Address, flag: str) -> socket.socket:
    """Return a socket that reserves the address without listening. Errors name ``flag`` as its origin."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    sock = socket.socket(family)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(address)
    except OSError as error:
        sock.close()
        if error.errno != errno.EADDRINUSE:
            raise StartError(f"{flag}: {address} cannot be used: {error.strerror}") from error
        advice = (
            "the nodes in this directory need it as a peer address, so stop that process"
            if flag == "--data-dir"
            else "if raftq runs there, use it, or choose free ports with"
            " --http 127.0.0.1:0 --text 127.0.0.1:0 --peer 127.0.0.1:0"
        )
        raise StartError(f"{flag}: {address} is taken by another process: {advice}") from error
    return sock


def _usage_error(message: str) -> StartError:
    return StartError(message, exit_code=EXIT_USAGE)
