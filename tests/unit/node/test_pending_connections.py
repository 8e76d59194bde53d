"""Of too many newcomers the oldest one of the busiest address goes."""

import pytest

from raftq_cluster.net.pending_connections import Newcomers


def waiting(*pairs: tuple[str, str]) -> Newcomers[str]:
    """Add names with their addresses, in this order."""
    newcomers: Newcomers[str] = Newcomers()
    for name, address in pairs:
        newcomers.add(name, address)
    return newcomers


def test_pop_evicts_from_flooding_address() -> None:
    flood = [(f"flood-{number}", "10.0.0.9") for number in range(5)]
    newcomers = waiting(("honest", "10.0.0.1"), *flood)
    assert [newcomers.pop() for _ in range(4)] == [f"flood-{number}" for number in range(4)]
    assert sorted(newcomers) == ["flood-4", "honest"]


def test_pop_evicts_oldest_on_tie() -> None:
    newcomers = waiting(("first", "10.0.0.1"), ("second", "10.0.0.2"))
    assert newcomers.pop() == "first"


@pytest.mark.parametrize(
    ("addresses", "first"),
    [
        (("2001:db8:1:1::1", "2001:db8:1:2::1", "2001:db8:1:2::2"), "1"),
        (("fe80::1%eth0", "::ffff:10.0.0.1", "::ffff:10.0.0.2"), "0"),
    ],
)
def test_pop_counts_ipv6_addresses_of_one_host_once(addresses: tuple[str, ...], first: str) -> None:
    newcomers = waiting(*[(str(number), address) for number, address in enumerate(addresses)])
    assert newcomers.pop() == first


def test_remove_is_idempotent() -> None:
    newcomers = waiting(("a", "10.0.0.1"))
    newcomers.remove("a", "10.0.0.1")
    newcomers.remove("a", "10.0.0.1")
    assert len(newcomers) == 0
