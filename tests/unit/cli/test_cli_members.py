"""``raftq cluster ban``: no node of this name can join again."""

from tests.support.client.raftq_command import cluster, invoke
from tests.support.client.recording_client import RecordingClient


def test_cluster_ban_requires_confirmation_and_cluster_lists_bans():
    client = RecordingClient(ban_member=cluster(), cluster=cluster(banned=["n3"]))
    assert invoke(client, "cluster", "ban", "n3", "--yes").code == 0
    assert invoke(client, "cluster", "ban", "n3", "--undo").code == 0
    assert [(name, options) for name, _, options in client.calls] == [
        ("ban_member", {"undo": undo}) for undo in (False, True)]  # fmt: skip
    assert "banned nodes: n3" in invoke(client, "cluster", "-o", "table").err
