"""Create the transport for a list of addresses."""

from collections.abc import Sequence

from raftq.transport.api import Channel, Transport
from raftq.transport.credentials import Credentials, secret_of, with_defaults
from raftq.transport.failover import Failover, Timeouts
from raftq.transport.failure_detector import FailureDetector
from raftq.transport.urls import Address, parse_urls, split_secret


def resolve_target(
    urls: str | Sequence[str] | None, credentials: Credentials | None = None
) -> tuple[tuple[Address, ...], Credentials]:
    """Return the addresses and credentials that a client with these arguments uses.

    Without ``urls``, it uses ``RAFTQ_URL``, or a node on this machine.

    Raises:
        InvalidRequest: the URLs are invalid.
    """
    bare_urls, secret = split_secret(urls)
    return tuple(parse_urls(bare_urls)), with_defaults((credentials or Credentials()), secret)


def open_transport(
    urls: str | Sequence[str] | None,
    timeouts: Timeouts | None = None,
    credentials: Credentials | None = None,
) -> Transport:
    """Return a transport for the URLs. It does not connect until the first call.

    Raises:
        InvalidRequest: the URLs are invalid, or the credentials cannot be used.
    """
    addresses, credentials = resolve_target(urls, credentials)
    secret_of(credentials)  # report an unusable token now, not at the first call
    detector = FailureDetector() if len(addresses) > 1 else None
    channels = [_create_channel(address, addresses, credentials, detector) for address in addresses]
    return Failover(channels, timeouts=timeouts)


def _create_channel(
    address: Address,
    addresses: tuple[Address, ...],
    credentials: Credentials,
    detector: FailureDetector | None,
) -> Channel:
    if address.scheme in ("http", "https"):
        from raftq.transport.http import HttpChannel  # noqa: PLC0415 - aiohttp is slow to import

        return HttpChannel(address, credentials, detector=detector, addresses=addresses)
    from raftq.transport.text import TextChannel  # noqa: PLC0415 - only one of the two is needed

    return TextChannel(address, credentials, detector=detector)
