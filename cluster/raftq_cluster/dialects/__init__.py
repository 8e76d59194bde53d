"""The protocols of other queues. They translate requests and responses, and decide nothing about tasks."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq_cluster.dialects import taskq
from raftq_cluster.dialects.entroq import routes as entroq
from raftq_cluster.dialects.entroq.retries import RetryingCaller
from raftq_cluster.servers.http.context import Context, Dialects


def _entroq_over_grpc(context: Context) -> Callable[[], asyncio.Protocol]:
    caller = RetryingCaller()

    def connect() -> asyncio.Protocol:
        from raftq_cluster.dialects.entroq.grpc_connection import GrpcConnection  # noqa: PLC0415 - h2 is optional

        return GrpcConnection(context, caller)

    return connect


ALL: Final = Dialects((taskq.handlers, entroq.handlers), _entroq_over_grpc)
