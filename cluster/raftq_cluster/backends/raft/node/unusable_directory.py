"""Keep a node from starting again on a data directory that must not take part in its cluster any more.

The node leaves a report for the operator in the directory, and ``DataDir.open`` refuses while that exists. All methods
block, so that the node serves no request meanwhile.
"""

import logging
from typing import Final

from raftq_cluster.backends.raft.checks.divergence import (
    Divergence,
    divergence_message,
    divergence_report,
    lost_commits_report,
)
from raftq_cluster.backends.raft.checks.peer_positions import rollback_report
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.node.files import NodeFiles
from raftq_cluster.backends.raft.storage.data_dir import OLDER_COPY_REPORT_NAME
from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.transport.api import ClusterReplacedError, Network, RolledBackError
from raftq_cluster.backends.raft.transport.fence import fence_report

_log: Final = logging.getLogger(__name__)


class UnusableDirectory:
    """Has one method for each reason why a data directory becomes unusable."""

    def __init__(self, files: NodeFiles, engine: Engine, network: Network) -> None:
        self._identity = files.identity
        self._data_dir = files.data_dir
        self._engine = engine
        self._network = network

    def on_diverged(self, divergence: Divergence) -> None:
        """Stop this node, because its state differs from that of the others."""
        node_id = self._identity.node_id
        self._network.flush()  # send buffered messages now, because the engine is about to stop
        path = self._mark_diverged(
            divergence_report(node_id, self._identity.cluster_id, divergence)
        )
        self._engine.fail(divergence_message(node_id, divergence, path))

    def on_lost_commits(self, evidence: str) -> None:
        """Stop this node, because it has committed entries that the leader lacks.

        This node may have the last copy of these entries. If it kept running, the leader would overwrite them.
        """
        path = self._mark_diverged(lost_commits_report(self._identity.node_id, evidence))
        self._engine.fail(f"{evidence}: the node stops, and {path} says what to do")

    def _mark_diverged(self, report: str) -> str:
        """Write the report, and return its path. If the write fails, return a pointer to the documentation."""
        try:
            return str(self._data_dir.mark_unusable(report))
        except StorageError as error:
            return f"no report could be written ({error}); docs/recovery.md"

    def on_out_of_date(self, rejection: RolledBackError) -> None:
        """Record that a peer has found the directory to be out of date. The caller stops the node.

        Only peers can detect that. Without the record, the node could start again while they are down.
        """
        if isinstance(rejection, ClusterReplacedError):
            report = fence_report(str(rejection), self._data_dir.path.absolute())
        else:
            report = rollback_report(str(rejection))
        try:
            self._data_dir.mark_unusable(report, OLDER_COPY_REPORT_NAME)
        except StorageError as error:
            _log.error("the report could not be written: %s", error)
