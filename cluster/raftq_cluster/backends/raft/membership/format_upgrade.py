"""Switch the cluster to the newest log format, when an operator allows it.

Each member reports once a second which formats it can read. The upgrade is refused unless all members can read the
newest format, because a member that cannot read it would stop. The format is never lowered.
"""

import logging
from typing import Final

from raftq_cluster.backends.api import too_old
from raftq_cluster.backends.raft.engine.api import ConfigChangeRefusedError
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import RpcError
from raftq_cluster.backends.raft.health.member_status import MemberStatuses
from raftq_cluster.backends.raft.log_entries import format_command

_log: Final = logging.getLogger(__name__)


class FormatUpgrade:
    """Decides whether the log format can be raised, and raises it on the leader."""

    def __init__(self, engine: Engine, statuses: MemberStatuses) -> None:
        self._engine = engine
        self._statuses = statuses

    def checked_target(self) -> int:
        """Return the newest log format that at least one member can read. Check that the cluster may switch to it.

        Raises:
            RpcError: the log does not use that format yet, and a member is unreachable or cannot read the format. The
                error code is ``change_refused``.
        """
        max_formats = self._statuses.max_formats()
        newest = max(max_formats.values())
        if newest <= self._engine.applied_format:
            return newest
        for id_, max_format in max_formats.items():
            if not max_format:  # the member has not reported recently
                detail = (
                    f"node {id_} is lost, so it is not known whether it can read log format {newest}:"
                    " start it, or remove it from the cluster first"
                )
                raise RpcError("change_refused", detail)
            if max_format < newest:
                raise RpcError("change_refused", too_old(id_, newest))
        return newest

    def propose(self, log_format: int) -> None:
        """Append a ``FORMAT`` entry that switches to ``log_format``, unless the log already has that format.

        Pass the result of ``checked_target``. Raises ``RpcError``.
        """
        # Do nothing if the upgrade's entry is already in the log, even if it has not been applied yet.
        if log_format <= self._engine.log_format:
            return
        try:
            index = self._engine.append_config(format_command(log_format))
        except ConfigChangeRefusedError as error:
            raise RpcError("unavailable", str(error)) from error
        _log.info("upgrading to log format %d: it begins after entry %d", log_format, index)
