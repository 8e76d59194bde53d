"""``raftq doc``: what is asked of the client, what is shown, and the exit codes."""

import json

import pytest
from msgspec import Raw
from tests.support.client.raftq_command import NOW_MS, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.model.docs import Doc
from raftq.model.tasks import Modified
from raftq.wire.docs import NamespaceCounts
from raftq.wire.formats import encode

DOC = Doc(
    namespace="/ns",
    id="d",
    version=3,
    key="k",
    claimant="w",
    at=NOW_MS + 5_000,
    value_bytes=b"\xff",
)


def test_doc_list_filters_by_key_and_range():
    client = RecordingClient(docs=[DOC])
    ran = invoke(client, "doc", "list", "/ns", "--from", "a", "--before", "z", "--limit", "5")
    assert client.asked("docs") == [{"key": None, "key_start": "a", "key_end": "z", "limit": 5}]
    row = json.loads(ran.out)
    assert (row["id"], row["version"], row["value_b64"]) == ("d", 3, "/w==")


def test_doc_list_table_shows_holder_and_remaining_lease():
    client = RecordingClient(docs=[DOC], time=NOW_MS)
    ran = invoke(client, "doc", "list", "/ns", "-o", "table")
    assert "HELD" in ran.out
    assert "5s" in ran.out


def test_doc_put_inserts_doc():
    client = RecordingClient(docs=[], modify=Modified(inserted=[], changed=[], docs_inserted=[DOC]))
    ran = invoke(client, "doc", "put", "/ns", "k", '{"a":1}', "--id", "d", "--secondary-key", "s")
    (insert,) = client.asked("modify")[0]["doc_inserts"]
    assert (insert.key, insert.secondary_key, insert.id, insert.value) == (
        "k",
        "s",
        "d",
        Raw('{"a":1}'),
    )
    assert ran.code == 0
    assert ran.err == "1 doc put\n"


def test_doc_put_changes_doc_with_existing_id():
    client = RecordingClient(
        docs=[DOC], modify=Modified(inserted=[], changed=[], docs_changed=[DOC])
    )
    ran = invoke(client, "doc", "put", "/ns", "k", "word", "--id", "d", "--dry-run")
    (change,) = client.asked("modify")[0]["doc_changes"]
    assert (change.id, change.version, change.value) == ("d", 3, Raw('"word"'))
    assert "1 doc would be put" in ran.err


@pytest.mark.parametrize(
    "arguments", [("k",), ("other", "1", "--id", "d"), ("k", "1", "--file", "-")]
)
def test_doc_put_rejects_invalid_arguments(arguments):
    client = RecordingClient(docs=[DOC])
    assert invoke(client, "doc", "put", "/ns", *arguments).code == 2
    assert client.asked("modify") == []


def test_doc_rm_deletes_docs_or_names_missing_one():
    client = RecordingClient(docs=[DOC])
    assert invoke(client, "doc", "rm", "/ns", "d").code == 0
    assert client.asked("modify")[0]["doc_deletes"] == [DOC]
    ran = invoke(client, "doc", "rm", "/ns", "d", "e")
    assert ran.code == 4
    assert invoke(client, "doc", "rm", "/ns", "d", "d").code == 0
    assert client.asked("docs")[-1]["id"] == ("d",)
    assert "no doc e in /ns" in ran.err


def test_doc_namespaces_prints_counts():
    counts = NamespaceCounts(name="/ns", docs=2, claimed=1, sets=1)
    client = RecordingClient(namespaces=[counts])
    ran = invoke(client, "doc", "namespaces", "--prefix", "/n")
    assert json.loads(ran.out) == {"name": "/ns", "docs": 2, "claimed": 1, "sets": 1}
    assert "limit" not in client.asked("namespaces")[0]  # the list is complete, or the call raises


def test_modify_passes_doc_parts_unchanged(tmp_path):
    document = {
        "doc_inserts": [{"namespace": "/ns", "key": "k", "value": 1, "lease_ms": 5}],
        "doc_changes": [{"namespace": "/ns", "id": "d", "version": 3, "value_b64": "/w=="}],
        "doc_deletes": [{"namespace": "/ns", "id": "e", "version": 3}],
        "doc_leases": [{"namespace": "/ns", "key": "x", "version": 1, "lease_ms": 0}],
        "claimant": "ada",
    }
    (tmp_path / "plan.json").write_text(json.dumps(document))
    client = RecordingClient(
        change=Modified(inserted=[], changed=[], docs_inserted=[DOC], docs_changed=[DOC])
    )
    ran = invoke(client, "task", "modify", str(tmp_path / "plan.json"))
    (request,) = (given[1] for name, given, _ in client.calls if name == "change")
    assert json.loads(encode(request)) == document
    assert ran.err == "3 changes of docs made\n"


def test_doc_put_reports_secondary_key_mismatch():
    ran = invoke(
        RecordingClient(docs=[DOC]),
        "doc",
        "put",
        "/ns",
        "k",
        "1",
        "--id",
        "d",
        "--secondary-key",
        "x",
    )
    assert "has the key 'k' and the secondary key ''" in ran.err
