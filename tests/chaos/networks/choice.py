"""Choose the best network that this machine allows."""

from collections.abc import Callable

from tests.chaos.networks.api import Network
from tests.chaos.networks.namespaces import Namespaces, why_unavailable
from tests.chaos.networks.proxy_network import ProxyNetwork


async def choose_network(
    hosts: list[str], say: Callable[[str], None], *, proxies: bool = False
) -> Network:
    """Return a network of Linux namespaces. Use TCP proxies if ``proxies`` is set or namespaces are unavailable."""
    why_not = "--proxies" if proxies else await why_unavailable()
    if why_not:
        say(f"using TCP proxies instead of network namespaces ({why_not})")
        return ProxyNetwork(hosts)
    return Namespaces(hosts)
