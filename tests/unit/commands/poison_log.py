"""Write a log with a poison entry to a real data directory."""

from tests.support.virtual.raft_operations import put

from free_ports import free_address
from raftq_cluster.backends.raft.log_entries import Member, encode_members, proposals_command
from raftq_cluster.backends.raft.snapshots.recovery import recover
from raftq_cluster.backends.raft.storage.data_dir import DataDir, NodeIdentity
from raftq_cluster.backends.raft.storage.files import DiskFiles
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.codec.entries import encode_entry, encode_segment

POISON = put("x", "/poison", value=b"confidential")
NOW_MS = 1_700_000_000_000


def write_log(tmp_path, *log, other_peer=None):
    """Write the directory of n1 in a cluster of two. Entry N has the time ``NOW_MS`` + N."""
    members = (
        Member("n1", free_address(), voter=True),
        Member("n2", other_peer or free_address(), voter=True),
    )
    identity = NodeIdentity(
        cluster_id="old", node_id="n1", data_dir_id="0" * 16, first_members=encode_members(members)
    )
    data_dir = DataDir.open(DiskFiles(), tmp_path / "old")
    data_dir.save_identity(identity)
    store = Store.open(DiskFiles(), tmp_path / "old", identity.seed)
    recover(store, members)
    store.hard_state.set(1, None)
    for index, operations in enumerate(log, 1):
        entry = encode_entry(NOW_MS + index, index, [encode_segment(operations)])
        store.wal.append(1, proposals_command([(1, index)], entry))
    store.close()
    data_dir.close()
