"""The audit lines, and the token in the events of each protocol."""

import asyncio
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process import http_node, text_node
from tests.support.in_process.services import ask, other_shard, token
from tests.support.protocols import sqs_peer

from raftq.wire.jobs import CancelRequest, DeleteTasksRequest
from raftq.wire.queue_settings import ConfigureRequest
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.verbs import VERBS, serve
from raftq_cluster.dialects.sqs.actions import ACTIONS as SQS_ACTIONS
from raftq_cluster.servers.http.routes import OPERATOR_ROUTES
from raftq_cluster.service import audit
from raftq_cluster.service.refusals import Refusal

# The requests that can write, but are the everyday work of applications, and so get no audit line.
ROUTINE = {
    "claim", "modify", "modify_and_claim", "renew", "forget", "claim_docs", "rerun", "verify",
    "start_workflow", "signal_workflow", "fork_workflow", "subscribe", "unsubscribe",
    "set_schedule", "pause_schedule", "resume_schedule", "trigger_schedule", "delete_schedule",
    "SendMessage", "SendMessageBatch", "ReceiveMessage", "DeleteMessage", "DeleteMessageBatch",
    "ChangeMessageVisibility", "ChangeMessageVisibilityBatch", "TagQueue", "UntagQueue", "CancelMessageMoveTask",
}  # fmt: skip
# A request for each audited verb.
REQUESTS: dict[str, dict[str, Any]] = {
    **{name: {"queue": "/q"} for name in ("cancel", "requeue", "delete_tasks", "delete_history")},
    **{
        name: {"queue": "/q", "group": "g"}
        for name in ("configure_group", "pause_group", "resume_group")
    },
    **{name: {"id": "n2"} for name in ("remove_member", "ban_member", "promote_member")},
    "move_tasks": {"queue": "/q", "to": "/r"},
    "configure": {"pattern": "/q", "paused": False},
    "add_member": {"peer": "127.0.0.1:1"},
    "replace_member": {"id": "n2", "by": "n3"},
    "transfer": {},
    "upgrade_cluster": {},
    "move_prefix": {"prefix": "q", "shard": "b"},
}
OPS, GUEST = (("Authorization", f"Bearer {secret_of(name)}") for name in ("ops", "guest"))

Lines: TypeAlias = Callable[..., list[tuple[Any, ...]]]


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Lines:
    """Return a function that lists some fields of each audit line."""
    caplog.set_level(logging.INFO, audit.__name__)
    return lambda *names: [
        tuple(getattr(record, name, None) for name in names)
        for record in caplog.records
        if record.name == audit.__name__
    ]


@pytest.fixture
def store(tmp_path: Path) -> Any:
    return Tokens(tmp_path, ops=["all:*"], guest=["insert:/other"]).store


def test_actions_has_each_request_that_can_write_unless_it_is_routine() -> None:
    writes = {name for name, spec in SPECS.items() if spec.method != "GET"}
    writes |= {route.endpoint for route in OPERATOR_ROUTES if route.method != "GET"}
    writes |= {name for name in SQS_ACTIONS if not name.startswith(("Get", "List"))}
    assert audit.ACTIONS.keys() == writes - ROUTINE | {"backup"}
    assert REQUESTS.keys() == audit.ACTIONS.keys() & SPECS.keys()


@pytest.mark.asyncio
async def test_http_logs_each_audited_verb_once(lines: Lines, store: Any) -> None:
    expected = []
    async with http_node.serving(tokens=store) as node, node.peer() as peer:
        for name, document in REQUESTS.items():
            spec = SPECS[name]
            body = document if spec.takes_body else None
            answer = await peer.ask(spec.method, spec.path.format(**document), OPS, document=body)
            expected.append((name, "ops", "done" if answer.status == 200 else "refused"))
    assert lines("action", "token", "outcome") == expected


@pytest.mark.asyncio
async def test_text_logs_each_audited_verb_once(lines: Lines, store: Any) -> None:
    requests = [*REQUESTS.items(), ("configure", {"pattern": "a*b*"})]
    async with text_node.serving(tokens=store) as node, node.peer() as peer:
        await peer.send(f"1 auth {secret_of('ops')}\n".encode())
        await peer.lines(1)
        expected = []
        for name, document in requests:
            await peer.send(f"1 call {name} 0 {json.dumps(document)}\n".encode())
            (reply,) = await peer.lines(1)
            expected.append((name, "ops", "done" if reply.startswith(b"1 ok") else "refused"))
    assert lines("action", "token", "outcome") == expected


@pytest.mark.asyncio
async def test_backup_and_import_are_logged(lines: Lines, store: Any) -> None:
    async with http_node.serving(tokens=store) as node, node.peer() as peer:
        await peer.ask("GET", "/v1/backup", GUEST)
        await peer.ask("GET", "/v1/backup?stale", OPS)
        file = b""
        while chunk := await peer.chunk():
            file += chunk
        await peer.ask("POST", "/v1/import?replace", OPS, body=file)
        await peer.ask("DELETE", "/v1/import", GUEST)
        await peer.ask("HEAD", "/v1/backup", OPS)
        await peer.ask("GET", "/livez")
    assert lines("action", "token", "outcome", "code", "request") == [
        ("backup", "guest", "refused", "forbidden", {}),
        ("backup", "ops", "done", None, {"stale": True}),
        ("import_state", "ops", "done", None, {"replace": True}),
        ("abandon_import", "guest", "refused", "forbidden", {}),
        ("backup", "ops", "unknown", "interrupted", {}),
    ]


@pytest.mark.asyncio
async def test_dialects_name_token_in_lines_and_events(lines: Lines, store: Any) -> None:
    signed = sqs_peer.credential(secret_of("ops"))
    async with http_node.serving(tokens=store) as node, node.peer() as peer:
        await sqs_peer.ask(peer, "CreateQueue", {"QueueName": "q"}, signed)
        await sqs_peer.ask(peer, "SendMessage", {"QueueUrl": "q", "MessageBody": "x"}, signed)
        for name in ("q", "missing"):
            await sqs_peer.ask(peer, "PurgeQueue", {"QueueUrl": name}, signed)
        for method, path in (("POST", ""), ("POST", "/deque"), ("DELETE", "/1")):
            await peer.ask(method, f"/apps/taskq/t/tasks{path}", OPS)
        await ask(node.service, "modify", inserts=[{"queue": "e", "id": "a"}])
        deletion = {"claimantId": "billing", "deletes": [{"id": "a", "queue": "e"}]}
        await peer.ask("POST", "/api/v0/modify", OPS, ("entroq-protocol", "2"), document=deletion)
        events = (await ask(node.service, "events", after="0", kind=["deleted", "done"])).events
    assert [(event.queue, event.token) for event in events] == [
        ("/sqs/q", "ops"),
        ("t", "ops"),
        ("e", "ops"),
    ]
    assert lines("action", "token", "outcome") == [
        ("CreateQueue", "ops", "done"),
        ("PurgeQueue", "ops", "done"),
        ("PurgeQueue", "ops", "refused"),
    ]


@pytest.mark.asyncio
async def test_serve_logs_forwarded_action_once_without_values_of_filters(lines: Lines) -> None:
    async with other_shard() as node:
        await ask(node, "modify", inserts=[{"queue": "/mail/out", "group": "ada"}])
        for is_dry_run in (True, False):
            request = DeleteTasksRequest(path="/mail", group="ada", dry_run=is_dry_run)
            await serve(token(node, "ops", "all:*"), VERBS["delete_tasks"], request)
    ((count, request),) = lines("count", "request")
    assert (count, request["path"], request["group"]) == (1, "/mail", "…")


@pytest.mark.asyncio
async def test_serve_logs_no_line_for_the_request_that_only_gets_a_cursor(lines: Lines) -> None:
    async with other_shard() as node:
        await ask(node, "modify", inserts=[{"queue": "/mail/out"}])
        ops, request = token(node, "ops", "all:*"), CancelRequest(path="/mail", idempotency_key="a")
        _, first = await serve(ops, VERBS["cancel"], request)
        await serve(ops, VERBS["cancel"], CancelRequest(path="/mail", cursor=first.next))
    assert [sum(counts.values()) for (counts,) in lines("counts")] == [1]


@pytest.mark.parametrize(
    ("action", "fields", "expected"),
    [
        ("cancel", {"ids": ["a"]}, False),
        ("cancel", {"queue": "/q", "key": "a"}, False),
        ("requeue", {"ids": ["a", "b"]}, True),
        ("move_prefix", {"prefix": "q", "shard": "b", "action": "status"}, False),
    ],
)
def test_applies_to_skips_single_jobs_and_polls(action: str, fields: Any, expected: bool) -> None:
    assert audit.applies_to(action, SPECS[action].request(**fields)) == expected


@pytest.mark.asyncio
async def test_line_is_unknown_if_the_request_may_have_had_an_effect(lines: Lines) -> None:
    partial = Refusal("store_full", "")
    partial.add_effect("the import may be unfinished")
    errors = [partial, Refusal("outcome_unknown", ""), asyncio.CancelledError(), KeyError()]
    async with http_node.serving() as node:
        for error in errors:
            with pytest.raises(type(error)), audit.Line(node.service, "import_state", frozenset()):
                raise error
    assert lines("token", "outcome") == [("", "unknown")] * len(errors)


@pytest.mark.asyncio
async def test_line_limits_repeats_of_equal_settings(lines: Lines) -> None:
    async with http_node.serving() as node:
        for max_running in [1] * 10 + [2]:
            request = ConfigureRequest(pattern="/q", max_running=max_running)
            await serve(node.service, VERBS["configure"], request)
        await asyncio.sleep(audit.REPEAT_PERIOD_S)
        await serve(node.service, VERBS["configure"], ConfigureRequest(pattern="/q", max_running=1))
    found = [(request["max_running"], omitted) for request, omitted in lines("request", "omitted")]
    assert found == [(1, None)] * 3 + [(2, None), (1, 7)]
