"""Stop the nodes of a cluster that a forced recovery has replaced. Pure.

The id of a recovered cluster names the clusters that it replaces: "NEW.OLD", or "NEW.OLD.OLDER" after a second
recovery. Each of its members can therefore recognize a predecessor's node in the handshake, and reject it permanently.

The fence acts only on contact. An old majority that reaches no member of the new cluster keeps serving, because it
cannot tell that from the loss of a learner or a minority.
"""

import shlex
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.transport.api import ClusterReplacedError, PeerIdentity

MAX_PREDECESSORS: Final = 2  # a third would not fit into the 64 characters of an id

_REPORT: Final = """\
raftq: {why}.

If this node started again, the old and the new cluster could deliver the same tasks. Do not delete this file.

This directory may have acknowledged writes that the new cluster lacks. To save them, export its tasks:

    raftqd recover --data-dir {directory} --export old-cluster.export

Import that file with --paused into a separate node, and enqueue again what the new cluster lacks. Then empty this
directory, and start the node with --join and the peer address of a member.

If the recovery was a mistake, see docs/second-site.md, "Undo a failover".
"""


def successor_id(random_id: str, old_id: str) -> str:
    """Return the id of a cluster that replaces the cluster ``old_id``."""
    return ".".join([random_id, *old_id.split(".")[:MAX_PREDECESSORS]])


def check_not_replaced(cluster_id: str, peer: PeerIdentity) -> None:
    """Raise ``ClusterReplacedError`` if ``peer`` belongs to a predecessor of the cluster ``cluster_id``."""
    if peer.cluster_id.split(".")[0] in cluster_id.split(".")[1:]:
        raise ClusterReplacedError(
            f"cluster {peer.cluster_id} was replaced by a forced recovery, so node {peer.node_id} must"
            f" join cluster {cluster_id} with an empty data directory; see docs/second-site.md"
        )


def fence_report(why: str, directory: Path) -> str:
    """Return the report for the operator that is left in the data directory of a fenced node."""
    return _REPORT.format(why=why, directory=shlex.quote(str(directory)))
