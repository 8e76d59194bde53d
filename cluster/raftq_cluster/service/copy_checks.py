"""Check whether the copy of a topic's message may be made now.

The relay and the diagnostics both ask here. So no reason is stored, and none can be forged or outdated.
"""

from collections.abc import Callable

from raftq_cluster.backends.api import Backend
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.queries import DryRun


class CopyChecks:
    """What this node knows about whether a copy may be made. It checks no client's permissions.

    Attributes:
        allows: whether a tenant's token still has a permission on a queue. A node with a tokens file replaces it.
    """

    def __init__(
        self, backend: Backend, storage_refusal: Callable[[op.Modify], Refused | None]
    ) -> None:
        self._backend = backend
        self._storage_refusal = storage_refusal
        self.allows: Callable[[str, int, str], bool] = lambda _tenant, _permission, _queue: True

    async def refusal(self, modify: op.Modify) -> Refused | None:
        """Return why this shard would refuse a modification now. Nothing is logged.

        Raises:
            BackendError: the node cannot read its state.
        """
        outcome = (await self._backend.read(DryRun(modify), stale=True)).value
        return outcome if isinstance(outcome, Refused) else self._storage_refusal(modify)
