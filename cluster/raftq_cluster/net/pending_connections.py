"""Track pending connections, whose clients have not finished their handshake or authenticated yet."""

from collections.abc import Hashable, Iterator
from ipaddress import IPv6Address
from typing import Generic, TypeVar

T = TypeVar("T", bound=Hashable)


class PendingConnections(Generic[T]):
    """Groups connections by client address, and chooses which to evict: the oldest of the address that has the most.

    So a program that opens many connections evicts its own, and not those of other machines. Clients behind one proxy
    share an address, and therefore evict each other. IPv6 addresses in one /64 network count as one address.
    """

    def __init__(self) -> None:
        self._by_network: dict[str, dict[T, None]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        for items in list(self._by_network.values()):
            yield from list(items)

    def add(self, item: T, address: str) -> None:
        """Add a connection. It must not be present already, or it would be counted twice."""
        self._by_network.setdefault(network_of(address), {})[item] = None
        self._count += 1

    def remove(self, item: T, address: str) -> None:
        self._remove_from(network_of(address), item)

    def _remove_from(self, network: str, item: T) -> None:
        items = self._by_network.get(network, {})
        if item in items:
            del items[item]
            self._count -= 1
            if not items:
                del self._by_network[network]

    def pop(self) -> T:
        """Remove and return the connection to evict. Raises ``ValueError`` if there is none."""
        network, items = max(self._by_network.items(), key=lambda pair: len(pair[1]))
        oldest = next(iter(items))
        self._remove_from(network, oldest)
        return oldest


def network_of(address: str) -> str:
    """Return an IPv4 address as it is, and the /64 prefix of an IPv6 address, because a host can vary the rest."""
    if ":" not in address or "." in address:  # IPv4, maybe written as IPv6
        return address
    return str(IPv6Address(int(IPv6Address(address)) >> 64 << 64))
