"""Whatever one team writes, every listing still works for the other teams and for the operator.

The writes come from the routes that take a body, and from the stored forms that a node decodes. Each has an extreme
value in one field. The listings are all GET routes. So a new verb or field is covered without a change here.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import pytest
from aiohttp import ClientSession
from msgspec import UNSET, Raw, Struct, inspect, json
from msgspec.structs import replace
from tests.support.extreme_values import AN_OBJECT, Path, extremes, plain
from tests.support.in_process.node import START_MS, ManualClock, http_server, listening
from tests.support.in_process.shard_pair import JoinedShards, joined_shards

from raftq.model.values import decode_reply
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.wire.documents import Insert, Renewal
from raftq.wire.formats import MalformedError, decode, encode
from raftq.wire.journal.entries import JournalEntry, Redo, Row, Waits
from raftq.wire.raw_values import with_raw_values
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.servers.http.routes import OPERATOR_ROUTES
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.refusals import Refusal

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

LISTINGS: Final = {
    route.name: inspect.type_info(VERBS[route.name].request)
    for route in SPECS.values()
    if route.method == "GET"
}
WRITES: Final = [
    route.name
    for route in SPECS.values()
    # Only operators change the cluster, and ``modify_and_claim`` consists of two other requests.
    if route.takes_body and not route.path.startswith(("/v1/cluster/", "/v1/modify-and-claim"))
]
BATCH: Final = 40  # writes before the listings are read; no more problems of workflows are reported
NUMBER: Final = "NNNNN"  # in names; each write gets its own tasks and docs
ERROR: Final = f"TypeError: no such argument{OTHER_CODE_SUFFIX}"


class Header(Struct, omit_defaults=True):
    """The fields of a job's header that a node reads."""

    successor: Any = None
    fork_of: Any = None
    incompatible_since: int = 0
    keep_ms: int = 0
    progress: Any = None
    result: Any = None
    truncated: Any = None
    omitted: Any = None
    meta: Any = None
    error: dict[str, Any] = {}
    jobs: list[str] = []


# Like versions, these fields are refused unless they match another field. A retention needs an SQS queue.
MUST_MATCH: Final = {
    ("Append", "claims"),
    ("Change", "retry"),
    ("Change", "suspend"),
    ("ClaimRequest", "batch_queues"),
    ("DocDepend", "key"),
    ("Emit", "claims"),
    ("Insert", "parent"),
    ("JobCompletion", "retry"),
    ("Post", "key"),
    ("RerunRequest", "to"),  # the id must be that of a message
    ("CancelRequest", "path"),
    ("DeleteTasksRequest", "path"),
    ("RequeueRequest", "path"),
    ("RerunRequest", "record"),
    ("DeleteRequest", "path"),
    *[(f"{name}GroupRequest", "path") for name in ("Configure", "Pause", "Resume")],
    *[(f"{name}ScheduleRequest", "group") for name in ("Pause", "Resume", "Trigger")],
    *[(f"{name}WorkflowRequest", "key") for name in ("Signal", "Fork")],
    *[("ConfigureRequest", name) for name in ("retention_ms", "shared", "uses", "unit", "budgets")],
}
STORED_FORMS: Final = {"header": Header, "status": Waits, "journal": JournalEntry}


def names_of(team: str, number: str) -> dict[str, Any]:
    """Return ordinary values for fields, which name what :func:`prepare` has stored."""
    queue, id_, namespace = f"/{team}/{number}", f"{team}{number}", f"/{team}/{number}/docs"
    claimants = [f"{name}Request.claimant" for name in ("Modify", "Renew", "Claim")]
    selections = [f"{name}WorkflowRequest.id" for name in ("Signal", "Fork")]
    return {
        **dict.fromkeys(
            ("queue", "pattern", "workflow", "DeleteRequest.queue", "TasksRequest.queue"), queue
        ),
        **dict.fromkeys(("id", *selections), id_),
        **dict.fromkeys(claimants, "worker"),
        **dict.fromkeys(("version", "step", "number", "claims"), 1),
        **dict.fromkeys(("CancelRequest.queue", "RequeueRequest.queue"), queue),
        "DeleteTasksRequest.queue": queue,
        **{f"{name}GroupRequest.queue": queue for name in ("Configure", "Pause", "Resume")},
        "MoveTasksRequest.to": f"{queue}/moved",
        "queues": [queue],
        "after": [id_],
        "namespace": namespace,
        "DocDepend.id": id_,
        "Post.id": id_,
        **dict.fromkeys(("Append.id", "Emit.id"), f"{id_}b"),
        "TraceRequest.header": "order=7",
        "topic": f"/{team}/raftq-topics/{number}",
        "SetScheduleRequest.schedule": "1h",
        **dict.fromkeys(("SetScheduleRequest.arguments", "SetScheduleRequest.meta"), AN_OBJECT),
        "Emit.offset": 0,
        "position": 0,
        **{f"Doc{name}.version": 0 for name in ("Change", "Target", "Depend")},
        "DocLease.version": 0,
        "DocLease.lease_ms": 0,
        "ClaimRequest.wait_ms": 1,
        "FailureRequest.retried": True,
        "FailuresRequest.retried": True,
        "ModifyRequest.inserts": [Insert(queue=queue)],  # a request needs a part
        "time": START_MS,
        "rate": "1/s",
        "rate_per_group": "1/s",
        "JournalEntry.commands": [Row("step", "charge", [])],
        "tasks": [Renewal(id=id_, version=1)],
    }


def cases_of(name: str) -> list[tuple[Path, bytes]]:
    type_ = inspect.type_info(STORED_FORMS.get(name) or VERBS[name].request)
    known = names_of("blog", NUMBER)
    by_key = {"id": UNSET, "workflow": known["queue"], "key": "k"}  # for a signal's ``start``
    return [
        (path, json.encode(replace(it, **by_key) if "WorkflowStart" in path else it))
        for path, it in extremes(type_, known)
    ]


def is_valid(name: str, text: bytes) -> bool:
    try:
        decode(text, with_raw_values(VERBS[name].request) if name in VERBS else Raw)
    except MalformedError:
        return False
    return True


def team(service: Any, name: str) -> AuthorizedService:
    return AuthorizedService(service, Principal(name, parse_grants([f"all:/{name}/*"])))


async def ask(service: Any, verb: str, request: Any) -> Any:
    """Call a verb, and pass its request and its reply through their encodings."""
    document = decode(json.encode(request), with_raw_values(VERBS[verb].request))
    _, reply = await call(service, VERBS[verb], document)
    return decode_reply(encode(reply), VERBS[verb].reply)


async def prepare(service: Any, known: Mapping[str, Any], stored: Mapping[str, Raw]) -> None:
    """Store a doc, and claim a task and a workflow, whose header, status or journal ``stored`` can replace."""
    queue, id_ = known["queue"], known["id"]
    task = {
        "queue": queue,
        "id": id_,
        "value": {},
        "job_header": stored.get("header", {}),
        "kind": "workflow",
    }
    doc = {"namespace": known["namespace"], "key": "a", "id": id_, "value": 1}
    inserts = [task, {"queue": queue, "id": f"{id_}b"}]
    await ask(service, "modify", {"inserts": inserts, "doc_inserts": [doc]})
    await ask(service, "claim", {"queues": [queue], "claimant": "worker", "limit": 2})
    failure = Redo([], "")  # without it, a fork needs a step
    entry = stored.get("journal", JournalEntry(START_MS, [failure], known["JournalEntry.commands"]))
    request = {
        "claimant": "worker",
        "appends": [{"id": id_, "claims": 1, "position": 0, "value": entry}],
        "changes": [{"id": id_, "version": 1, "status": stored["status"]}]
        if "status" in stored
        else [],
    }
    await ask(service, "modify", request)


async def write(service: Any, name: str, number: str, text: bytes) -> bool:
    """Run a case, and return whether the node has accepted it."""
    known, value = names_of("blog", number), Raw(text.replace(NUMBER.encode(), number.encode()))
    try:
        if name in STORED_FORMS:
            await prepare(service, known, {name: value})
        if suffix := {"fork_workflow": "/err", "rerun": "/done/gc=0"}.get(name):  # it must be over
            change = {
                "id": known["id"],
                "version": 1,
                "queue": known["queue"] + suffix,
                "delay_ms": 0,
            }
            await ask(service, "modify", {"claimant": "worker", "changes": [change]})
        if name in ("pause_schedule", "resume_schedule", "trigger_schedule"):
            schedule = {"queue": known["queue"], "key": "", "schedule": "1h"}
            await ask(service, "set_schedule", schedule)
        if name in VERBS:
            await ask(service, name, Raw(bytes(value).replace(b'"wait_ms":300000', b'"wait_ms":1')))
    except Refusal as refusal:
        if refusal.problem().status >= 500:
            raise
        return False
    return True


async def change_all(service: Any, **fields: Any) -> None:
    """Change each task on behalf of its holder; without fields, delete it."""
    for queue in (await ask(service, "queues", {"prefix": ["/blog/"]})).queues:
        for task in (await ask(service, "tasks", {"queue": queue.name, "omit_values": True})).tasks:
            part = {"id": task.id, "version": task.version, "force": True, **fields}
            with suppress(Refusal):
                await ask(
                    service,
                    "modify",
                    {
                        "claimant": task.claimant or "worker",
                        "changes" if fields else "deletes": [part],
                    },
                )


def listings(known: Mapping[str, Any], *, of_one_row: bool) -> Iterator[tuple[str, Any]]:
    """Yield a request for each listing. Those with required fields are about one row."""
    for verb, type_ in LISTINGS.items():
        request = plain(type_, {**known, "EventsRequest.after": "0"})
        if of_one_row and verb in ("workflows", "search_history"):
            yield verb, {"id": known["id"]}
        elif not of_one_row or known["queue"] in repr(request) or known["id"] in repr(request):
            yield verb, request


async def read_listings(shards: JoinedShards) -> None:
    """Read as another team and as the operator, in the shard with the data and through another."""
    for service in (shards.own("far"), shards["main"]):
        for verb, request in listings(names_of("shop", "a"), of_one_row=False):
            assert "/blog" not in repr(await ask(team(service, "shop"), verb, request))
            await ask(service, verb, request)


async def read_rows(shards: JoinedShards, numbers: list[str]) -> None:
    """Read the written rows themselves, as the operator. They may be missing."""
    for number in numbers:
        for verb, request in listings(names_of("blog", number), of_one_row=True):
            try:
                await ask(shards["main"], verb, request)
            except Refusal as refusal:
                if refusal.code not in ("task_not_found", "schedule_not_found"):
                    raise


async def read_endpoints(host: str, port: int) -> None:
    """Read the metrics and a backup."""
    async with ClientSession(f"http://{host}:{port}", raise_for_status=True) as http:
        for route in OPERATOR_ROUTES:
            if route.method == "GET" and route.needs_token:
                async with http.get(route.path) as response:
                    assert await response.read()


async def run_batch(name: str, cases: list[tuple[Path, bytes]]) -> set[Path]:
    """Write some cases, and read while their tasks run, have failed, and have ended. Return the accepted paths."""
    clock = ManualClock()
    async with (
        joined_shards(clock, far="blog, shop") as shards,
        listening(http_server(Authenticator(shards.own("far")))) as server,
    ):
        blog, shop = team(shards["main"], "blog"), team(shards["main"], "shop")
        await ask(blog, "configure", {"pattern": "/blog/*", "history_ms": 10**9})
        await prepare(shop, names_of("shop", "a"), {})
        await ask(shop, "set_schedule", {"queue": "/shop/a", "key": "", "schedule": "@yearly"})
        await ask(
            shop,
            "modify",
            {
                "claimant": "worker",
                "changes": [{"id": "shopa", "version": 1, "queue": "/shop/a", "err": "E"}],
            },
        )
        # Before any write, because after a deletion new tasks can start at a higher version.
        if name in VERBS:
            for number in range(len(cases)):
                await prepare(blog, names_of("blog", f"{number:05}"), {})
        accepted = {
            f"{number:05}": path
            for number, (path, text) in enumerate(cases)
            if await write(blog, name, f"{number:05}", text)
        }
        await read_listings(shards)
        await change_all(shards.own("far"), err=ERROR, reason_code="incompatible", delay_ms=0)
        clock.now_ms += 600_000
        await read_listings(shards)
        if name in STORED_FORMS:
            await read_rows(shards, list(accepted))
        await read_endpoints(*server.address)
        await change_all(shards.own("far"))
        await read_listings(shards)
    return set(accepted.values())


@pytest.mark.parametrize("name", [*WRITES, *STORED_FORMS])
async def test_listings_work_beside_extreme_values_of_another_team(name: str) -> None:
    cases = cases_of(name)
    valid = [(path, text) for path, text in cases if is_valid(name, text)]
    accepted: set[Path] = set()
    for start in range(0, len(valid), BATCH):
        accepted |= await run_batch(name, valid[start : start + BATCH])
    refused = {
        path for path, _ in cases if path[-1] != "version" and path[-2:] not in MUST_MATCH
    } - accepted
    assert not refused, f"no value of these fields was stored: {sorted(refused)}"
