"""Fuzz a live node with schemathesis, and check its responses against the OpenAPI document.

Every documented operation, with data that the document allows and data that it does not.
Slow: some seconds per operation.
"""

import asyncio
import copy
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import msgspec
import pytest
import requests
import schemathesis
from hypothesis import settings
from schemathesis.specs.openapi.checks import (
    negative_data_rejection,
    positive_data_acceptance,
)
from tests.support.in_process.http_node import serving
from tests.support.samples import bounded

from raftq.wire.jobs import key_prefix_error
from raftq.wire.names import is_topic
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.servers.http.openapi import openapi_document
from raftq_cluster.servers.http.requests import KEY_HEADER
from raftq_cluster.service.schedules.runs import is_function

pytestmark = [
    pytest.mark.weekly,
    pytest.mark.memory_only,
    *bounded([pytest.mark.one_shard], []),
    pytest.mark.needs_tools,
]

# What is too large has a status of its own; a key that was used before may name another request.
REFUSED = ["400", "404", "405", "409", "413", "415"]
TAKEN = ["2xx", "404", "409", "422", "429"]
CONFIG = schemathesis.Config.from_dict(
    {
        "checks": {
            "negative_data_rejection": {"expected-statuses": REFUSED},
            "positive_data_acceptance": {"expected-statuses": TAKEN},
        },
        "operations": [
            {  # a valid cursor may belong to another cluster
                "include-path": "/v1/events",
                "checks": {"positive_data_acceptance": {"expected-statuses": [*TAKEN, "410"]}},
            }
        ],
        # Beyond ASCII the document cannot say which characters are printable.
        "generation": {"codec": "ascii"},
    }
)
DOCUMENT = msgspec.json.decode(msgspec.json.encode(openapi_document()))
ANY_TEXT = ("/v1/queues", "/v1/job-counts", "/v1/namespaces", "/v1/events", "/v1/failures")
BULK_PATHS = ("/v1/delete-tasks", "/v1/move-tasks")
FILE = "/v1/import"
SETTINGS = set(SettingsRow._fields[1:])
TASK_PARTS = ("inserts", "changes", "deletes", "depends", "completions")
DOC_PARTS = ("doc_inserts", "doc_changes", "doc_deletes", "doc_depends")
SET_PARTS = ("doc_leases", "doc_depends")
EXAMPLES = bounded(3, 30)  # of each operation, besides the edges of every field
# The body of /v1/modify-and-claim contains the bodies of these paths.
EMBEDDED_PATHS = bounded({"/v1/modify", "/v1/claim"}, set[str]())
ANSWER_S = 20.0
MAX_WAIT_MS = 300_000
MAX_AFTER = 1_000


@contextmanager
def served() -> Iterator[str]:
    """Serve from a thread; its clock is frozen, and waits are short."""
    loop = asyncio.new_event_loop()
    node = serving()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        host, port = (
            asyncio.run_coroutine_threadsafe(node.__aenter__(), loop)
            .result(ANSWER_S)
            .server.address
        )
        yield f"http://{host}:{port}"
        asyncio.run_coroutine_threadsafe(node.__aexit__(None, None, None), loop).result(ANSWER_S)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture(scope="module")
def url_of() -> Iterator[Callable[[str], str]]:
    """Start one node for each store, when the first test with that store needs it."""
    with ExitStack() as nodes:
        yield cache(lambda _store: nodes.enter_context(served()))


@pytest.fixture
def base_url(url_of: Callable[[str], str], store: str) -> str:
    return url_of(store)


@pytest.fixture(scope="module")
def session() -> Iterator[requests.Session]:
    """Keep connections, and do not look for proxies before each request."""
    with requests.Session() as session:
        session.trust_env = False
        yield session


@pytest.fixture(params=sorted(set(DOCUMENT["paths"]) - EMBEDDED_PATHS))
def schema(request: pytest.FixtureRequest) -> schemathesis.BaseSchema:
    """One path of the document. Its cases take seconds to make: here only the process that runs them makes them."""
    # Schemathesis 4.32 reads this attribute, which pytest 9.2 no longer has.
    request.node._nodeid = request.node.nodeid
    paths = {request.param: copy.deepcopy(DOCUMENT["paths"][request.param])}
    return schemathesis.openapi.from_dict({**DOCUMENT, "paths": paths}, config=CONFIG)


@pytest.mark.slow
@settings(max_examples=EXAMPLES)
@schemathesis.pytest.from_fixture("schema").parametrize()
def test_node_conforms_to_openapi_document(
    case: schemathesis.Case, base_url: str, session: requests.Session
) -> None:
    fix_cross_field_rules(case)
    # In a query everything is text, and any text may be a prefix: there is no invalid one.
    excluded = [negative_data_rejection] if case.path in ANY_TEXT else []
    if case.path == FILE:  # no schema describes a valid export file
        excluded = [negative_data_rejection, positive_data_acceptance]
    # Nor does one describe cron expressions and time zones.
    if case.path == "/v1/schedules" or has_invalid_selection(case):
        excluded = [positive_data_acceptance]
    case.call_and_validate(
        base_url=base_url, session=session, timeout=ANSWER_S, excluded_checks=excluded
    )


def has_invalid_selection(case: schemathesis.Case) -> bool:  # noqa: C901, PLR0911, PLR0912 - a case for each path
    """Return whether a request combines filters in a way that its schema allows and its description forbids."""
    fields = case.body if isinstance(case.body, dict) else case.query
    given = {name for name, value in fields.items() if value}
    if str(fields.get("path")).rstrip("/").endswith("*"):
        return True
    if case.method.upper() == "POST" and key_prefix_error(str(fields.get("key_prefix", ""))):
        return True
    selection = given & {"id", "key", "workflow"}
    names_one_workflow = selection in ({"id"}, {"id", "workflow"}, {"key", "workflow"})
    match case.path:
        case "/v1/docs":
            return "known_version" in fields or "wait_ms" in given
        case "/v1/tasks":
            return ("key" in given and bool(given & {"id", "after", "cursor"})) or bool(
                given & {"id", "key"}
                and given & {"group", "err", "error", "origin", "key_prefix", "since", "text"}
            )
        case "/v1/move-tasks":
            return fields.get("queue") == fields.get("to")
        case "/v1/delete-tasks":
            return given & {"queue", "path"} != {"queue"} and (
                given & {"queue", "path", "group"} != {"path", "group"}
            )
        case path if path.startswith("/v1/schedule") and path != "/v1/schedules":
            # These need a function, and the group of any existing schedule.
            return "group" in given or not re.search("/[^/]+$", str(fields.get("queue")))
        case "/v1/history/delete":
            return "path" in given or not given & {"queue", "id", "key", "text"}
        case "/v1/history" | "/v1/history/stats":
            return given >= {"queue", "path"}
        case "/v1/groups/pause" | "/v1/groups/resume" | "/v1/groups/configure":
            return "path" in given or "queue" not in given or str(fields["queue"]).endswith("*")
        case "/v1/workflows" if given & {"id", "key"}:
            of_list = {"state", "group", "key_prefix", "signal", "path", "top_level", "cursor"}
            return not names_one_workflow or bool(given & of_list)
        case "/v1/workflows":
            return "step" in fields or given >= {"workflow", "path"}
        case "/v1/workflows/fork" | "/v1/workflows/signal":
            return not names_one_workflow
        case "/v1/bottlenecks" if isinstance(fields.get("exact"), list):
            return not all(re.fullmatch("[!-~]+", str(name)) for name in fields["exact"])
        case "/v1/workflows/start":
            return has_invalid_max_delay(fields)
        case "/v1/subscriptions" | "/v1/subscriptions/delete" if case.method.upper() == "POST":
            topic, queue = str(fields.get("topic")), str(fields.get("queue"))
            return not is_topic(topic) or is_topic(queue) or not is_function(queue)
        case "/v1/modify" | "/v1/modify-and-claim":
            return has_invalid_part(fields.get("modify", fields))
    return has_invalid_job_filter(case.path, given) or (case.path == "/v1/rerun" and "to" in given)


def has_invalid_part(modification: Any) -> bool:
    """A post needs either an id, or a queue and a key. A code needs the text that it belongs to.

    A completion allows only some fields.
    """

    def parts_in(name: str) -> list[dict[str, Any]]:
        parts = modification.get(name) if isinstance(modification, dict) else None
        return [it for it in parts if isinstance(it, dict)] if isinstance(parts, list) else []

    def given_in(name: str) -> list[set[str]]:
        return [{field for field, value in it.items() if value} for it in parts_in(name)]

    if any(map(has_invalid_max_delay, parts_in("inserts"))):
        return True
    if any(map(has_invalid_parent_step, parts_in("inserts"))):
        return True
    if any("error_code" in it and "error" not in it for it in given_in("completions")):
        return True
    targets = ({"id"}, {"id", "queue"}, {"queue", "key"})
    return any(it & {"id", "queue", "key"} not in targets for it in given_in("posts")) or any(
        "complete" in it or ("reason_code" in it and not it & {"err", "cancel"})
        for it in given_in("changes")
    )


def has_invalid_max_delay(insert: dict[str, Any]) -> bool:
    """``max_delay_ms`` needs a key that is replaced, and a delay that is not longer."""
    delay_ms, max_delay_ms = insert.get("delay_ms"), insert.get("max_delay_ms")
    if type(max_delay_ms) is not int or not max_delay_ms:
        return False
    is_replaced = insert.get("key") and insert.get("if_key_exists") == "replace"
    return not (is_replaced and type(delay_ms) is int and 0 < delay_ms <= max_delay_ms)


def has_invalid_parent_step(insert: dict[str, Any]) -> bool:
    """``parent_step`` needs a parent, and a child that is no workflow."""
    may_stream = insert.get("parent") and insert.get("kind") != "workflow"
    return bool(insert.get("parent_step") and not may_stream)


def has_invalid_job_filter(path: str, given: set[str]) -> bool:
    if path not in ("/v1/cancel", "/v1/requeue"):
        return path == "/v1/jobs" and given >= {"queue", "path"}
    if given & {"ids", "key"}:
        has_filter = bool(
            given
            & {"path", "state", "group", "err", "error", "origin", "key_prefix", "since", "cursor"}
        )
        return has_filter or ("key" in given and given & {"ids", "queue"} != {"queue"})
    return len(given & {"queue", "path"}) != 1 or "state" in given


def respect_bounds(body: dict[str, Any]) -> None:
    """Put numbers that bound each other into their order."""
    names = [name for name in ("min_lease_ms", "lease_ms", "max_lease_ms") if name in body]
    numbers = [body[name] for name in names]
    if all(type(number) is int for number in numbers):
        body.update(zip(names, sorted(numbers), strict=True))


def drop_other_batch_queues(claim: Any) -> None:
    """Ask for batches only from a queue of the claim."""
    if isinstance(claim, dict) and isinstance(claim.get("batch_queues"), list):
        claim["batch_queues"] = [it for it in claim["batch_queues"] if [it] == claim.get("queues")]


def respect_only(body: dict[str, Any]) -> None:
    """Send no setting that ``only`` does not name, and a retention only for an SQS queue."""
    if "retention_ms" in body and isinstance(body.get("pattern"), str):
        body["pattern"] = "/sqs/a"
    only = body.get("only")
    if isinstance(only, list) and only:
        for name in body.keys() & SETTINGS:
            if name not in only:
                del body[name]


def fix_cross_field_rules(case: schemathesis.Case) -> None:
    """Fix valid requests that break a rule between two fields, and shorten waits."""
    if case.path == "/v1/tasks" and not (case.query.get("queue") or case.query.get("id")):
        case.query["queue"] = "/a"
    if case.path == "/v1/tasks" and case.query.get("id") and is_key(case.query.get("after")):
        del case.query["after"]
    if str(case.query.get("wait_ms")).isdigit():
        shorten_waits(case.query, int(case.query["wait_ms"]))
    if not isinstance(case.body, dict):
        return
    case.body = with_integers(case.body)
    if case.path in ("/v1/settings", "/v1/groups/configure"):
        respect_bounds(case.body)
        respect_only(case.body)
    drop_other_batch_queues(case.body.get("claim", case.body))
    modification = case.body.get("modify") if case.path == "/v1/modify-and-claim" else case.body
    if case.path.startswith("/v1/modify") and isinstance(modification, dict):
        drop_repeated_ids(modification, TASK_PARTS, ("id",))
        drop_repeated_ids(modification, DOC_PARTS, ("namespace", "id"))
        drop_repeated_ids(modification, SET_PARTS, ("namespace", "key"))
        drop_later_tasks(modification.get("inserts"))
        drop_later_tasks(modification.get("changes"))
    drop_later_tasks([case.body])  # of a workflow's start
    if case.path == "/v1/docs/claim":
        drop_repeated_ids(case.body, ("sets",), ("namespace", "key"))
    if type(case.body.get("wait_ms")) is int:
        shorten_waits(case.body, case.body["wait_ms"])
    respect_idempotency_key(case.path, case.body, case.headers.get(KEY_HEADER))


def respect_idempotency_key(path: str, body: dict[str, Any], header: object) -> None:
    """Send only one key, and with it the time that bounds a bulk request."""
    key = body.get("idempotency_key")  # unlike the header, it need not be ASCII
    if isinstance(key, str) and is_key(key.encode("ascii", "replace").decode()) and is_key(header):
        del body["idempotency_key"]
    if path in BULK_PATHS and (header or body.get("idempotency_key")):
        body.setdefault("before", 1)


def shorten_waits(asked: dict[str, Any], wait_ms: int) -> None:
    """Cap the wait times."""
    if 0 < wait_ms <= MAX_WAIT_MS:
        asked["wait_ms"] = 1


def with_integers(value: Any) -> Any:
    """Write integers without a point: to JSON Schema 1.0 is one, to the node it is none."""
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, list):
        return [with_integers(item) for item in value]
    if isinstance(value, dict):
        return {name: with_integers(item) for name, item in value.items()}
    return value


def drop_repeated_ids(
    modification: dict[str, Any], lists: Sequence[str], fields: Sequence[str]
) -> None:
    """Keep each id, which may consist of several fields, in only one part."""
    met: set[tuple[str, ...]] = set()
    for name in lists:
        parts = modification.get(name)
        if not isinstance(parts, list):
            continue
        for part in list(parts):
            if not isinstance(part, dict):
                continue
            id_ = tuple(part[field] for field in fields if isinstance(part.get(field), str))
            if id_ in met:
                parts.remove(part)
            elif len(id_) == len(fields):
                met.add(id_)


def drop_later_tasks(parts: Any) -> None:
    """Wait for few tasks: each counts as one part of the request, and a request can have 1,000."""
    for part in parts if isinstance(parts, list) else []:
        after = part.get("after") if isinstance(part, dict) else None
        if isinstance(after, list) and len(after) <= MAX_AFTER:
            del after[10:]


def is_key(text: object) -> bool:
    return isinstance(text, str) and re.fullmatch("[!-~]{1,128}", text) is not None
