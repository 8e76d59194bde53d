"""The server of the text protocol."""

from collections.abc import Callable
from ssl import SSLContext

from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.server import Server
from raftq_cluster.servers.text.connection import AckTerminator, Connection
from raftq_cluster.servers.text.limits import Timeouts
from raftq_cluster.servers.text.parser import NO_RID
from raftq_cluster.servers.text.replies import error
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.refusals import Refusal


class TextServer(Server):
    """Serves one node's service over the text protocol.

    Args:
        authenticator: authenticates clients and gives access to the service.
        host: the address to listen on.
        port: the port to listen on; with 0 the system chooses one.
        ack_terminator: whether ``acked`` replies end with a line feed or a space; see :data:`AckTerminator`.
        tls: as for :class:`Server`.
        timeouts: how long the server waits for a client.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        host: str,
        port: int,
        *,
        ack_terminator: AckTerminator = "auto",
        tls: Callable[[], SSLContext] | None = None,
        timeouts: Timeouts | None = None,
    ) -> None:
        service = authenticator.service
        limits = ConnectionLimits(
            service.limits.max_connections,
            timeouts or Timeouts(),
            requires_token=not authenticator.is_open,
        )

        def connect() -> Connection:
            return Connection(authenticator, limits, ack_terminator)

        super().__init__(service, limits, connect, (host, port), tls, _tls_required_error)


def _tls_required_error() -> bytes:
    return error(NO_RID, Refusal("bad_request", "this port speaks TLS: raftqs://"))
