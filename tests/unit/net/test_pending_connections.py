"""With too many pending connections, the oldest of the busiest address is evicted."""

import pytest

from raftq_cluster.net.pending_connections import PendingConnections


def waiting(*pairs: tuple[str, str]) -> PendingConnections[str]:
    """Add names with their addresses, in this order."""
    pending: PendingConnections[str] = PendingConnections()
    for name, address in pairs:
        pending.add(name, address)
    return pending


def test_pop_evicts_from_flooding_address() -> None:
    flood = [(f"flood-{number}", "10.0.0.9") for number in range(5)]
    pending = waiting(("honest", "10.0.0.1"), *flood)
    assert [pending.pop() for _ in range(4)] == [f"flood-{number}" for number in range(4)]
    assert sorted(pending) == ["flood-4", "honest"]


def test_pop_evicts_oldest_on_tie() -> None:
    pending = waiting(("first", "10.0.0.1"), ("second", "10.0.0.2"))
    assert pending.pop() == "first"


@pytest.mark.parametrize(
    ("addresses", "first"),
    [
        (("2001:db8:1:1::1", "2001:db8:1:2::1", "2001:db8:1:2::2"), "1"),
        (("fe80::1%eth0", "::ffff:10.0.0.1", "::ffff:10.0.0.2"), "0"),
    ],
)
def test_pop_counts_ipv6_addresses_of_one_host_once(addresses: tuple[str, ...], first: str) -> None:
    pending = waiting(*[(str(number), address) for number, address in enumerate(addresses)])
    assert pending.pop() == first


def test_remove_is_idempotent() -> None:
    pending = waiting(("a", "10.0.0.1"))
    pending.remove("a", "10.0.0.1")
    pending.remove("a", "10.0.0.1")
    assert len(pending) == 0
