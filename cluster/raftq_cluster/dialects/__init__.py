"""The protocols of other queues. They translate requests and responses, and decide nothing about tasks."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from raftq_cluster.dialects import taskq
from raftq_cluster.dialects.entroq import routes as entroq
from raftq_cluster.dialects.entroq.retries import RetryingCaller
from raftq_cluster.dialects.sqs import routes as sqs
from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.admission import AdmissionControl
from raftq_cluster.servers.connection_limits import ConnectionLimits
from raftq_cluster.servers.http.context import Dialect, Dialects
from raftq_cluster.servers.http.limits import Timeouts


def _entroq_over_grpc(
    admission: AdmissionControl, limits: ConnectionLimits[Timeouts], metrics: Metrics
) -> Callable[[], asyncio.Protocol]:
    caller = RetryingCaller()

    def connect() -> asyncio.Protocol:
        from raftq_cluster.dialects.entroq.grpc_connection import GrpcConnection  # noqa: PLC0415 - h2 is optional

        return GrpcConnection(admission, limits, metrics, caller)

    return connect


def configured(*, sqs_origin: str = "") -> Dialects:
    """Return all dialects. ``sqs_origin`` is the setting of that name."""
    over_http = (
        Dialect("taskq", taskq.routes),
        Dialect("entroq", entroq.routes),
        Dialect("sqs", partial(sqs.routes, origin=sqs_origin.rstrip("/"))),
    )
    return Dialects(over_http, _entroq_over_grpc)


ALL: Final = configured()
