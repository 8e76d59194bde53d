"""Read all that a node stores through its HTTP API, which every release has, so that no client's types hide a field."""

import hashlib
import json
import urllib.request
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, Final, TypeAlias
from urllib.error import HTTPError

from tests.support.auth.tokens import secret_of
from tests.support.processes.node import COMMAND_S

Contents: TypeAlias = dict[str, Any]
"""The stored things, each under its kind and name, such as ``task ready``."""

TOKEN_NAME: Final = "shop"
TOKEN: Final = secret_of(TOKEN_NAME)
TASKQ_PATH: Final = "/apps/taskq/numbered/tasks"
INBOX_ID: Final = "in-inbox"  # a task that is created only when a node opens the dump
_MAX_TEXT_CHARS: Final = 500  # a longer string is replaced by its checksum
_PAYLOADS: Final = ("value", "result", "arguments", "job_header")
# The other fields of queues and groups repeat settings, or explain the order of claims.
_QUEUE_FIELDS: Final = (
    "tasks", "ready", "claimed", "delayed", "blocked", "retrying", "suspended", "order", "paused", "next_claim_at",
)  # fmt: skip
_GROUP_FIELDS: Final = ("ready", "running", "code", "until", "max_running", "rate")
_OPENER: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def send(url: str, path: str, body: object = None, *headers: tuple[str, str]) -> bytes:
    """Send a GET request, or a POST request if there is a body. Return the body of the response."""
    defaults = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + path, data, defaults | dict(headers))
    try:
        with _OPENER.open(request, timeout=COMMAND_S) as response:
            return bytes(response.read())
    except HTTPError as error:
        with error:
            raise AssertionError(f"{path}: {error.read().decode()}") from None


def call(url: str, path: str, body: object = None, *headers: tuple[str, str]) -> Any:
    """Like ``send``, for a response in JSON."""
    return json.loads(send(url, path, body, *headers))


def send_sqs_message(url: str, body: str) -> None:
    call_sqs(
        url, "SendMessage", "orders.fifo", MessageBody=body, MessageGroupId="g", MessageDeduplicationId=body,
        MessageAttributes={"kind": {"DataType": "String", "StringValue": "order"}},
    )  # fmt: skip


def call_sqs(url: str, action: str, queue: str = "", **fields: object) -> Any:
    """Call an action of the SQS API, on a queue if one is named."""
    if queue:
        fields["QueueUrl"] = f"{url}/000000000000/{queue}"
    return call(
        url, "/", fields, ("Content-Type", "application/x-amz-json-1.0"), ("X-Amz-Target", f"AmazonSQS.{action}"),
        ("X-Amz-Security-Token", TOKEN),
    )  # fmt: skip


def read_contents(url: str) -> Contents:
    """Return everything that the node has stored."""
    found = chain(_queues(url), _docs(url), _history(url))
    contents = {name: _comparable(value) for name, value in found}
    for setting in call(url, "/v1/settings")["settings"]:
        contents[f"setting {setting['pattern']}"] = setting
    for schedule in call(url, "/v1/schedules")["schedules"]:
        contents[f"schedule {schedule['queue']} {schedule['key']}"] = _comparable(schedule)
    cluster = call(url, "/v1/cluster")
    members = [member["id"] for member in cluster["members"]]
    contents["cluster"] = [cluster["cluster_id"], members, cluster["banned"]]
    return contents


def _queues(url: str) -> Iterator[tuple[str, Any]]:
    for queue in call(url, "/v1/queues")["queues"]:
        name = queue["name"]
        yield f"queue {name}", {field: queue.get(field) for field in _QUEUE_FIELDS}
        for group in call(url, f"/v1/groups?queue={name}")["groups"]:
            if group["name"]:
                yield f"group {name} {group['name']}", {it: group.get(it) for it in _GROUP_FIELDS}
        for task in sorted(call(url, f"/v1/tasks?queue={name}")["tasks"], key=itemgetter("id")):
            if task["id"] == INBOX_ID:
                del task["at"], task["created"], task["modified"]
            yield f"task {task['id']}", task
            if task.get("kind") in ("job", "workflow"):
                logs = call(url, f"/v1/tasks/{task['id']}/logs?journal=0&inbox=0&stream=0")
                yield f"logs {task['id']}", logs


def _docs(url: str) -> Iterator[tuple[str, Any]]:
    for namespace in call(url, "/v1/namespaces")["namespaces"]:
        name = namespace["name"]
        yield f"namespace {name}", namespace
        for doc in call(url, f"/v1/docs?namespace={name}")["docs"]:
            yield f"doc {name} {doc['id']}", doc


def _history(url: str) -> Iterator[tuple[str, Any]]:
    page = call(url, "/v1/history?limit=100")
    assert not page["next"]
    yield "history gaps", page["gaps"]
    # Only a search by id returns all attempts and steps.
    for id_ in sorted({record["id"] for record in page["records"]}):
        yield f"history {id_}", call(url, f"/v1/history?id={id_}")
    yield "history stats", call(url, "/v1/history/stats?since=0")


def _comparable(value: Any, *, is_payload: bool = False) -> Any:
    """Replace long strings by checksums, and drop raftq's empty fields, so that a later version can add fields."""
    if isinstance(value, dict):
        fields = {
            name: _comparable(it, is_payload=is_payload or name in _PAYLOADS)
            for name, it in value.items()
        }
        return {name: it for name, it in fields.items() if is_payload or name in _PAYLOADS or it}
    if isinstance(value, list):
        return [_comparable(it, is_payload=is_payload) for it in value]
    if isinstance(value, str) and len(value) > _MAX_TEXT_CHARS:
        return (
            f"{len(value)} characters with the SHA-256 {hashlib.sha256(value.encode()).hexdigest()}"
        )
    return value
