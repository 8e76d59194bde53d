"""What a token may do: each verb of each protocol, with each permission and without it.

The expected response follows from the rule of the verb in ``tests/support/auth/permissions_matrix.py``. Where nothing
may be disclosed, the response has to be the same as before the queue had anything in it.
"""

import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import grpc
import pytest
from google.protobuf import json_format
from tests.support.auth import permissions_matrix
from tests.support.auth.permissions_matrix import ALL, NODE_DOCS, WRITES_OWED, Requirement, Rule
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process import http_node, services, text_node
from tests.support.in_process.node import ELSEWHERE, MEMORY
from tests.support.protocols import grpc_peer, sqs_peer
from tests.support.samples import bounded

from raftq.wire.formats import decode, encode
from raftq.wire.verbs import SPECS
from raftq_cluster import dialects
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core.permissions import NAMES, Grants, covers
from raftq_cluster.core.tables.first_versions import FirstVersions
from raftq_cluster.dialects import taskq
from raftq_cluster.dialects.entroq.handlers import METHODS
from raftq_cluster.dialects.entroq.routes import ROUTES as ENTROQ_ROUTES
from raftq_cluster.dialects.sqs import catalog
from raftq_cluster.dialects.sqs.actions import ACTIONS as SQS_ACTIONS
from raftq_cluster.servers.http.routes import OPERATOR_ROUTES
from raftq_cluster.servers.text.batch import HANDLERS
from raftq_cluster.servers.text.parser import BROKEN, TOO_LARGE
from raftq_cluster.service.access.authorization import AuthorizedService, AuthorizedWaits
from raftq_cluster.service.access.opa import PolicyService
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics import stored

pytestmark = pytest.mark.asyncio

BEARER: Final = ("Authorization", f"Bearer {secret_of('caller')}")
ENTROQ: Final = (BEARER, ("entroq-protocol", "2"))
# What differs between responses, whatever the caller may see.
CHANGING: Final = re.compile(
    r'"(index|cursor|since|end|timeMs)": ?"?[\w-]+"?|(?<=^7 ok )\d+|(?<=^7 fail )\w+ \d+'
)

Ask = Callable[[str, Any], Awaitable[str]]


async def ask_verb(peer: http_node.Peer, verb: str, document: dict[str, Any]) -> http_node.Answer:
    (route,) = (route for route in SPECS.values() if route.name == verb)
    path, fields = route.path, dict(document)
    for name in route.path_fields:
        path = path.replace(f"{{{name}}}", fields.pop(name))
    if route.takes_body:
        return await peer.ask(route.method, path, BEARER, document=fields)
    return await peer.ask(route.method, f"{path}?{urlencode(fields, doseq=True)}", BEARER)


async def ask_rest(peer: http_node.Peer, name: str, message: dict[str, Any]) -> http_node.Answer:
    (route,) = (route for route in ENTROQ_ROUTES if route.method == name)
    if route.http_method == "POST":
        return await peer.ask("POST", f"/api/v0{route.path}", *ENTROQ, document=message)
    flat = {key: value for key, value in message.items() if key != "query"}
    flat |= {f"query.{key}": value for key, value in message.get("query", {}).items()}
    return await peer.ask("GET", f"/api/v0{route.path}?{urlencode(flat, doseq=True)}", *ENTROQ)


async def ask_connect(peer: http_node.Peer, name: str, message: Any) -> http_node.Answer:
    return await peer.ask("POST", f"/api.EntroQ/{name}", *ENTROQ, document=message)


async def ask_path(peer: http_node.Peer, _name: str, request: list[str]) -> http_node.Answer:
    method, path, *queue = request
    path = path.format(*(quote(name, safe="") for name in queue))
    return await peer.ask(method, path, BEARER, body=b"x" if method == "POST" else b"")


@asynccontextmanager
async def over_http(tokens: Tokens, how: Any) -> AsyncIterator[tuple[Any, Ask]]:
    async with http_node.serving(tokens=tokens.store) as node:

        async def ask(name: str, request: Any) -> str:
            async with node.peer() as peer:
                answer = await how(peer, name, request)
                assert (answer.status == 401) == ("www-authenticate" in answer.headers)
                return f"{answer.status} {answer.body.decode()}"

        yield node, ask


@asynccontextmanager
async def over_text(tokens: Tokens, how: Any) -> AsyncIterator[tuple[Any, Ask]]:
    async with text_node.serving(tokens=tokens.store) as node:

        async def ask(name: str, request: Any) -> str:
            async with node.peer() as peer:
                await peer.send(f"1 auth {secret_of('caller')}\n7 {how(name, request)}\n".encode())
                lines = [(await peer.line()).decode() for _ in range(2)]
                return next(line for line in lines if line.startswith("7"))

        yield node, ask


@asynccontextmanager
async def over_grpc(tokens: Tokens, _how: Any) -> AsyncIterator[tuple[Any, Ask]]:
    async with http_node.serving(tokens=tokens.store) as node, grpc_peer.connected(node) as channel:

        async def ask(name: str, request: Any) -> str:
            message = grpc_peer.message(grpc_peer.SERVICE.methods_by_name[name].input_type.name)
            json_format.ParseDict(request, message)
            metadata = ((BEARER[0].lower(), BEARER[1]),)
            try:
                reply = await grpc_peer.call(channel, name, message, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                return f"{error.code().name.lower()} {error.details()}"
            return str(json_format.MessageToJson(reply))

        yield node, ask


def called(name: str, document: Any) -> str:
    body = json.dumps(document)
    return f"call {name} {len(body)} {body}"


# Each name begins with that of its ``Dialect``. How to serve and ask it, its rules, and the table of its verbs.
PROTOCOLS: Final[dict[str, tuple[Any, Any, dict[str, tuple[Rule, ...]], Iterable[str]]]] = {
    "http": (over_http, ask_verb, permissions_matrix.VERBS, VERBS),
    "text": (over_text, called, permissions_matrix.VERBS, VERBS),
    "entroq-rest": (over_http, ask_rest, permissions_matrix.ENTROQ, METHODS),
    "entroq-connect": (over_http, ask_connect, permissions_matrix.ENTROQ, METHODS),
    "entroq-grpc": (over_grpc, None, permissions_matrix.ENTROQ_OVER_GRPC, METHODS),
    "taskq": (
        over_http,
        ask_path,
        permissions_matrix.TASKQ,
        [each[2].__name__ for each in taskq.ROUTES],
    ),
    "sqs": (None, None, permissions_matrix.SQS, SQS_ACTIONS),  # it has a test of its own
    "lines": (
        over_text,
        lambda _name, line: line,
        permissions_matrix.LINES,
        [name.decode() for name in HANDLERS if name not in {b"auth", b"call", BROKEN, TOO_LARGE}],
    ),
    "pages": (
        over_http,
        ask_path,
        permissions_matrix.PAGES,
        [route.endpoint for route in OPERATOR_ROUTES if route.needs_token],
    ),
}
# Shards route below the protocols, so the bounded run takes only one protocol through them.
THROUGH_SHARDS: Final = bounded({"http"}, set(PROTOCOLS))
RULES: Final = [
    pytest.param(
        *(store, protocol, verb, rule),
        id=f"{store}-{protocol}-{verb}-{number}",
        # CI checks these rules twice already: over HTTP through a shard, and in the text protocol without one.
        marks=[pytest.mark.weekly] * ((store, protocol) == (MEMORY, "http") and verb != "events"),
    )
    for protocol, (_, _, rules, _) in PROTOCOLS.items()
    for verb, known in rules.items()
    for number, rule in enumerate(known)
    for store in (MEMORY, ELSEWHERE)
    if protocol != "sqs"
    # Events that name no queue are those of the shard that is asked.
    and (store == MEMORY or (protocol in THROUGH_SHARDS and verb != "events"))
]


# Each permission alone on the queues of one place, and all but that one on all queues.
PERMISSIONS: Final = [(frozenset({permission}), False) for permission in sorted(ALL)] + [
    (ALL - {permission}, True) for permission in sorted(ALL)
]
UNAUTHENTICATED: Final = {"ping", "help"}


async def test_permission_rules_cover_every_protocol() -> None:
    assert dialects.ALL._fields == ("over_http", "over_http2")  # the second is "entroq-grpc"
    served = {dialect.name for dialect in dialects.ALL.over_http}
    assert served <= {name.partition("-")[0] for name in PROTOCOLS}, "add the dialect to PROTOCOLS"


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_permission_rules_cover_every_verb(protocol: str) -> None:
    _, _, rules, verbs = PROTOCOLS[protocol]
    assert set(rules) == set(verbs), (
        "give the new verb a rule in tests/support/auth/permissions_matrix.py"
    )


def lacking(rule: Rule, permissions: frozenset[str], *, everywhere: bool) -> Requirement | None:
    """Return the first requirement that a token does not meet."""
    for requirement in rule.requirements:
        if not permissions & set(requirement.permission.split("|")) or (
            requirement.on == "*" and not everywhere
        ):
            return requirement
    return None


def placed(request: Any, place: str) -> Any:
    """Write the names of one place into a request."""
    names = {"Q": f"{place}/q", "R": f"{place}/r", "T": f"t{place[1:]}", "H": f"h{place[1:]}"}
    names |= {"D": f"d{place[1:]}", "F": f"f{place[1:]}"}
    written = json.dumps(request)
    return json.loads(re.sub(r"\b[QRTHDF]\b(?!\.)", lambda found: names[found[0]], written))


async def fill(node: Any, place: str) -> None:
    """Put something of each kind into the queues of one place."""
    failed = {"id": f"f{place[1:]}", "version": 0}
    workflow = {"queue": "Q", "id": "T", "kind": "workflow", "value": {}}
    documents = (
        ("configure", {"pattern": "Q", "history_ms": 10**9}),
        ("modify", {"inserts": [{"queue": "Q", "id": "H", "headers": {"order": "7"}}]}),
        ("claim", {"queues": ["Q"], "claimant": "me", "lease_ms": 60_000}),
        ("modify", {"inserts": [workflow, {"queue": "Q", "id": failed["id"]}]}),
        ("modify", {"changes": [{**failed, "queue": "Q/err", "err": "E: x"}]}),
        # A random id, once deleted, could raise the first version of a later task.
        ("modify", {"inserts": [{"queue": "Q", "id": f"a{place[1:]}", "after": ["T"]}]}),
        ("modify", {"doc_inserts": [{"namespace": "Q", "id": "D", "key": "k"}]}),
        ("set_schedule", {"queue": "Q/s", "key": "k", "schedule": "1h"}),
        ("subscribe", permissions_matrix.SUBSCRIPTION),
        ("claim", {"queues": ["Q/none"], "claimant": "w", "wait_ms": 1}),
        ("configure", {"pattern": "Q", "max_tasks": 99}),
    )
    for verb, document in documents:
        known = VERBS[verb]
        request = decode(encode(placed(document, place)), known.request)
        await call(node.service, known, request)
        node.pass_time(1_000)  # what is counted by the second is told when it is over


@pytest.mark.parametrize(("store", "protocol", "verb", "rule"), RULES, indirect=["store"])
async def test_verb_enforces_its_permission_rule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, protocol: str, verb: str, rule: Rule
) -> None:
    # So that one page has the events of all places.
    monkeypatch.setattr("raftq_cluster.service.events.window.MIN_BATCH", 1_000)
    # The requests name version 0. A deleted task with a random id, such as a schedule, could raise a first version.
    monkeypatch.setattr(FirstVersions, "end", lambda *_: None)
    serving, how, _, _ = PROTOCOLS[protocol]
    tokens = Tokens(tmp_path, other=["all:*"])
    is_quiet = any(not requirement.is_named for requirement in rule.requirements)
    async with serving(tokens, how) as (node, ask_any):

        async def ask(place: str) -> str:
            return CHANGING.sub("", await ask_any(verb, placed(rule.request, place)))

        assert verb in UNAUTHENTICATED or re.search("unauthenticated|401", await ask("/x"))
        for number, (permissions, everywhere) in enumerate(PERMISSIONS):
            place = f"/{number}"
            pattern = "*" if everywhere else f"{place}/*"
            tokens.write(caller=[f"{','.join(sorted(permissions))}:{pattern}"])
            before = await ask(place) if is_quiet else ""
            await fill(node, place)
            answer = await ask(place)
            assert "internal error" not in answer
            requirement = lacking(rule, permissions, everywhere=everywhere)
            if requirement is None:
                assert "this needs the permission" not in answer
                assert not is_quiet or answer != before, f"{permissions} find nothing"
            elif requirement.is_named or "read" in permissions:
                queue = re.escape(placed(requirement.on, place))
                assert re.search(
                    f"the permission ({requirement.permission}) on queue {queue}", answer
                )
            else:
                assert answer == before, f"{permissions} see that there is something"

        if rule.requirements:  # all permissions, but on other queues
            tokens.write(caller=["all:/mine/*"])
            before = await ask("/theirs")
            await fill(node, "/theirs")
            assert await ask("/theirs") == before
            assert is_quiet or "this needs the permission" in before


@pytest.mark.parametrize("action", permissions_matrix.SQS)
async def test_sqs_action_enforces_its_permission_rule(tmp_path: Path, action: str) -> None:
    """As above, but all SQS queues are in ``/sqs/``. The last token has all permissions, on other queues."""
    tokens = Tokens(tmp_path, other=["all:*"])
    cases = product(permissions_matrix.SQS[action], [*PERMISSIONS, (frozenset(), False)])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:

        async def ask(token: str, name: str, **request: Any) -> http_node.Answer:
            return await sqs_peer.ask(peer, name, request, sqs_peer.credential(secret_of(token)))

        assert (await ask("nobody", action)).status == 401
        for number, (rule, (permissions, everywhere)) in enumerate(cases):
            names = {"Q": f"p{number}-q", "R": f"p{number}-r"}
            granted = f"{','.join(permissions)}:{'*' if everywhere else f'/sqs/p{number}-*'}"
            tokens.write(other=["all:*"], caller=[granted if permissions else "all:/sqs/other"])
            for name in names.values():
                await ask("other", "CreateQueue", QueueName=name)
            await ask("other", "SendMessage", QueueUrl=names["Q"], MessageBody="x")
            received = (await ask("other", "ReceiveMessage", QueueUrl=names["Q"])).document()
            names["H"] = received["Messages"][0]["ReceiptHandle"]
            request = re.sub(
                r"\b[QRH]\b", lambda it, known=names: known[it[0]], json.dumps(rule.request)
            )
            answer = await ask("caller", action, **json.loads(request))
            requirement = lacking(rule, permissions, everywhere=everywhere)
            if requirement is None:
                assert answer.status == (200 if rule.requirements else 404), (permissions, answer)
                assert b"SenderFault" not in answer.body
                assert action != "ListQueues" or names["Q"] in answer.body.decode()
            elif requirement.is_named:
                expected = f"the permission ({requirement.permission}) on queue /sqs/{names[requirement.on]}"
                assert re.search(expected, answer.body.decode()), (permissions, answer)
            else:
                assert answer.document() == {}


# What a policy agent does not decide, because it names no queue, or needs admin.
FILE_ALONE: Final = {
    "configure",
    "configure_group",
    "pause_group",
    "resume_group",
    "events",
    "task_events",
    "failures",
    "failure",
    "series",
    "durations",
}
FILE_ALONE.update(("search_history", "history_stats", "delete_history", "trace"))


class Agent(PolicyAgent):
    """Decides as a tokens file with these grants would."""

    def __init__(self, grants: Grants) -> None:
        super().__init__("")
        self._grants = grants

    async def allows(
        self, principal: Principal, claimant: str, requirements: Iterable[Any]
    ) -> bool:
        return all(
            covers(self._grants, requirement.permission, requirement.pattern)
            for requirement in requirements
        )


@pytest.mark.parametrize("verb", sorted(set(VERBS) - FILE_ALONE))
async def test_policy_agent_matches_token_permissions(verb: str) -> None:
    async def told(service: Any, request: Any) -> str:
        document = decode(encode(request), VERBS[verb].request)
        try:
            answer = (await call(service, VERBS[verb], document))[1]
        except Refusal as refusal:
            return f"{refusal.code}: {re.sub('[0-9]+', 'N', refusal.detail)}"
        return re.sub(r'[0-9]+|"id":"\w+"', "N", encode(answer).decode())

    async with http_node.serving() as node:
        place = 0
        for rule in permissions_matrix.VERBS[verb]:
            if "after" in rule.request or not re.search(r"\b[QRTHD]\b", json.dumps(rule.request)):
                continue  # it names neither the queues nor the tasks that it asks for
            for lacks in {"", *(requirement.permission for requirement in rule.requirements)}:
                answers = []
                for by_agent in (False, True):
                    place += 1
                    await fill(node, f"/{place}")
                    grants = parse_grants([f"{','.join(ALL - set(lacks.split('|')))}:/{place}/*"])
                    service = AuthorizedService(node.service, Principal("a", grants))
                    if by_agent:
                        nobody, agent = Principal("a", ()), Agent(grants)
                        waits = AuthorizedWaits(node.service)
                        service = PolicyService(node.service, nobody, agent, digest="", waits=waits)
                    answers.append(await told(service, placed(rule.request, f"/{place}")))
                assert answers[0] == answers[1], (rule, lacks)


async def test_policy_agent_decides_permission_check_of_dialect() -> None:
    async with http_node.serving() as node:
        agent, waits = Agent(parse_grants(["insert,admin:/sqs/a"])), AuthorizedWaits(node.service)
        service = PolicyService(node.service, Principal("a", ()), agent, digest="", waits=waits)
        allowed = [name for bit, name in NAMES.items() if await service.allows(bit, "/sqs/a")]
        assert allowed == ["insert"]
        assert not await service.allows(sum(NAMES), "/sqs/b")


# Nodes act on these docs without a token.
NAMESPACES: Final = (stored.NAMESPACE, catalog.NAMESPACE)
NEEDS_OPERATOR: Final = "this needs the permission admin on queue *"
ALL_BUT_ADMIN: Final = f"{','.join(sorted(ALL - {'admin'}))}:*"


def in_namespace(request: Any, namespace: str) -> Any:
    return json.loads(json.dumps(request).replace('"Q"', f'"{namespace}"'))


@pytest.mark.parametrize("protocol", NODE_DOCS)
@pytest.mark.parametrize("namespace", NAMESPACES)
async def test_docs_of_nodes_need_admin_on_all_queues(
    tmp_path: Path, protocol: str, namespace: str
) -> None:
    serving, how, _, _ = PROTOCOLS[protocol]
    tokens = Tokens(tmp_path, other=["all:*"])
    async with serving(tokens, how) as (_, ask_any):
        for grant in (f"all:{namespace[:2]}*", f"all:{namespace}", ALL_BUT_ADMIN, "all:*"):
            tokens.write(caller=[grant])
            for verb, request in NODE_DOCS[protocol]:
                answer = await ask_any(verb, in_namespace(request, namespace))
                assert (NEEDS_OPERATOR in answer) == (grant != "all:*"), (grant, request)


@pytest.mark.parametrize("protocol", NODE_DOCS)
@pytest.mark.parametrize("app", ["", "/shop"])
async def test_pattern_does_not_cover_records_of_functions_by_accident(
    tmp_path: Path, protocol: str, app: str
) -> None:
    serving, how, _, _ = PROTOCOLS[protocol]
    tokens, namespace = Tokens(tmp_path, other=["all:*"]), f"{app}/raftq-functions"
    accidental = [f"all:{app}/r*"], [f"all:{app}/raft*"]
    intended = [f"all:{app}/*"], [f"all:{app}/raftq-*"], [f"all:{app}/r*", f"all:{namespace}"]
    async with serving(tokens, how) as (_, ask_any):
        for grants in (*accidental, *intended):
            tokens.write(caller=grants)
            for verb, request in NODE_DOCS[protocol]:
                answer = await ask_any(verb, in_namespace(request, namespace))
                assert ("needs the permission" in answer) == (grants in accidental), answer


@pytest.mark.parametrize("namespace", NAMESPACES)
async def test_policy_agent_cannot_grant_docs_of_nodes(namespace: str) -> None:
    async with http_node.serving() as node:
        agent, waits = Agent(parse_grants(["all:*"])), AuthorizedWaits(node.service)
        service = PolicyService(node.service, Principal("a", ()), agent, digest="", waits=waits)
        for verb, request in NODE_DOCS["http"]:
            with pytest.raises(Refusal, match="permission admin"):
                await services.ask(service, verb, **in_namespace(request, namespace))


@pytest.mark.parametrize("protocol", ["http", "text"])
async def test_owed_needs_admin_on_all_queues(tmp_path: Path, protocol: str) -> None:
    serving, how, _, _ = PROTOCOLS[protocol]
    tokens = Tokens(tmp_path, other=["all:*"])
    async with serving(tokens, how) as (_, ask_any):
        for grant in ("all:/shop/*", ALL_BUT_ADMIN, "all:*"):
            tokens.write(caller=[grant])
            for verb, request in WRITES_OWED:
                answer = await ask_any(verb, placed(request, "/shop"))
                assert (NEEDS_OPERATOR in answer) == (grant != "all:*"), (grant, request, answer)


@pytest.mark.parametrize("store", [MEMORY, ELSEWHERE], indirect=True)
@pytest.mark.parametrize("protocol", ["http", "text"])
async def test_owner_of_limit_can_only_remove_its_members(tmp_path: Path, protocol: str) -> None:
    serving, how, _, _ = PROTOCOLS[protocol]
    tokens = Tokens(tmp_path, other=["all:*"], caller=["read,admin:/shop/r"])
    async with serving(tokens, how) as (node, ask_any):
        for member, limit in (("/shop/q", "/shop/r"), ("/shop/q/other", "/shop/limit")):
            await services.ask(node.service, "configure", pattern=limit, shared=True)
            await services.ask(node.service, "configure", pattern=member, uses=limit, rate="1/s")
        for request, expected in permissions_matrix.OWNS_LIMIT:
            answer = await ask_any("configure", placed(request, "/shop"))
            assert placed(expected, "/shop") in answer, request
            assert ('"code"' in answer) == bool(expected), request
            assert request["pattern"] != "R" or "/shop/q" not in answer
        rows = (await services.ask(node.service, "settings")).settings
        (row,) = (row for row in rows if row.pattern == "/shop/q")
        assert (row.rate, bool(row.uses)) == ("1/s", False)


async def test_policy_agent_cannot_grant_owed() -> None:
    async with http_node.serving() as node:
        agent, waits = Agent(parse_grants(["all:*"])), AuthorizedWaits(node.service)
        service = PolicyService(node.service, Principal("a", ()), agent, digest="", waits=waits)
        with pytest.raises(Refusal, match="permission admin"):
            await services.ask(service, "modify", **placed(WRITES_OWED[0][1], "/shop"))
