"""One rule for each verb of each protocol: which permissions it needs, and on which queue.

A verb that is new in a protocol's own table fails ``test_permissions_matrix.py`` until it has a rule here.

In a request, ``Q`` stands for a queue, ``R`` for another one, ``T`` for a task in ``Q`` and ``H`` for one that the
caller has claimed.
"""

from typing import Any, Final, NamedTuple

from raftq.wire.tokens import PERMISSIONS

ALL: Final = frozenset(PERMISSIONS)


class Requirement(NamedTuple):
    """A permission that a request needs. ``permission`` can name several with ``|``, of which one is enough."""

    permission: str
    on: str = "Q"
    is_named: bool = True
    """Whether the error names the missing permission. If False, a token without ``read`` just finds nothing."""


class Rule(NamedTuple):
    """A request, and its requirements in the node's order of checks. Without any, every token is allowed."""

    request: Any
    requirements: tuple[Requirement, ...] = ()


def sees(request: Any, permission: str = "read") -> Rule:
    """Return the rule of a request that names no queue: it finds only what the token has the permission for."""
    return Rule(request, (Requirement(permission, is_named=False),))


def requires(request: Any, permission: str, on: str = "Q") -> Rule:
    """Return the rule of a request that names a queue."""
    return Rule(request, (Requirement(permission, on),))


TASK: Final = {"id": "T", "version": 0}
# The permissions for moving the task ``T`` to the queue ``R``. They include ``change`` because ``T`` has a dependent.
MOVE: Final = (
    Requirement("delete", is_named=False),
    Requirement("insert", "R"),
    Requirement("change"),
)
SCHEDULE: Final = {"queue": "Q/s", "key": "k"}
SCHEDULES: Final = "Q/raftq-schedules"
ENQUEUES: Final = Requirement("insert", "Q/s")
TOPIC: Final = "Q/raftq-topics/t"
SUBSCRIPTION: Final = {"topic": TOPIC, "queue": "R"}
ENTRY: Final = {"claims": 0, "position": 0, "value": 1}
SET: Final = {"namespace": "Q", "key": "k"}
DOC: Final = {"namespace": "Q", "id": "D", "version": 0}

# HTTP and the text protocol's ``call``: apis/verbs.py
VERBS: Final[dict[str, tuple[Rule, ...]]] = {
    "claim": (
        requires({"queues": ["Q"]}, "claim"),
        requires({"queues": ["Q/none"], "wait_ms": 1}, "claim", "Q/none"),
        Rule({"queues": ["Q", "R"]}, (Requirement("claim"), Requirement("claim", "R"))),
    ),
    "modify": (
        requires({"inserts": [{"queue": "Q"}]}, "insert"),
        requires({"inserts": [{"queue": "Q"}], "dry_run": True}, "insert"),
        sees({"changes": [{**TASK, "err": "x"}]}, "change"),
        Rule(
            {"changes": [{**TASK, "queue": "R"}]},
            (*MOVE, Requirement("read")),
        ),
        sees({"deletes": [TASK]}, "delete"),
        sees({"deletes": [TASK], "dry_run": True}, "delete"),
        sees({"depends": [TASK]}, "read"),
        sees({"appends": [{"id": "H", **ENTRY, "claims": 1}], "claimant": "me"}, "change"),
        Rule(
            {"inserts": [{"queue": "Q", "id": "D"}], "appends": [{"id": "D", **ENTRY}]},
            (Requirement("insert"), Requirement("change")),
        ),
        sees({"trims": [{"id": "H", "log": "inbox", "position": 0}], "claimant": "me"}, "change"),
        sees(
            {"emits": [{"id": "H", "claims": 1, "offset": 0, "chunks": [1]}], "claimant": "me"},
            "change",
        ),
        sees({"posts": [{"id": "T", "name": "n"}]}, "signal|change"),
        requires({"posts": [{"queue": "Q", "key": "k", "name": "n"}]}, "signal|change"),
        requires({"doc_inserts": [{"namespace": "Q", "key": "new"}]}, "insert"),
        requires({"doc_changes": [DOC]}, "change"),
        requires({"doc_deletes": [DOC]}, "delete"),
        requires({"doc_depends": [DOC]}, "read"),
        Rule(
            {"completions": [{**TASK, "error": "x"}]},
            (Requirement("delete", is_named=False), Requirement("insert", "Q/err")),
        ),
    ),
    "modify_and_claim": (
        Rule(
            {"modify": {"inserts": [{"queue": "Q"}]}, "claim": {"queues": ["R"]}},
            (Requirement("insert"), Requirement("claim", "R")),
        ),
    ),
    "renew": (
        sees({"tasks": [{"id": "H", "version": 1}], "claimant": "me", "lease_ms": 9}, "claim"),
    ),
    "forget": (Rule({"keys": ["k"]}),),
    "configure": (requires({"pattern": "Q", "paused": True}, "admin"),),
    "configure_group": (requires({"queue": "Q", "group": "g", "max_running": 9}, "admin"),),
    "pause_group": (
        requires({"queue": "Q", "group": "g"}, "admin"),
        requires({"path": "Q", "group": "g"}, "admin"),
    ),
    "resume_group": (requires({"queue": "Q", "group": "g"}, "admin"),),
    "groups": (requires({"queue": "Q"}, "read"),),
    "claim_docs": (requires({"sets": [SET]}, "claim"),),
    "docs": (requires({"namespace": "Q"}, "read"),),
    "namespaces": (sees({"exact": ["Q"]}), sees({})),
    "queues": (sees({"exact": ["Q"]}), sees({}), sees({"sort": "tasks"})),
    "tasks": (requires({"queue": "Q"}, "read"), sees({"id": ["T"]}), sees({"after": "T"})),
    "task": (sees({"id": "T"}),),
    "logs": (sees({"id": "T", "journal": 0, "inbox": 0}),),
    "stream": (sees({"id": "T"}),),
    "job": (sees({"id": "T"}),),
    "jobs": (requires({"queue": "Q"}, "read"), sees({"path": "Q"}), sees({"state": "failed"})),
    "job_counts": (sees({"exact": ["Q"]}), sees({})),
    "trace": (sees({"header": "order=7"}), sees({"header": "order=7", "path": "Q"})),
    "cancel": (
        sees({"ids": ["T"]}, "change"),
        sees({"ids": ["T"], "dry_run": True}, "change"),
        sees({"ids": ["H"]}, "delete"),  # a plain task that is held
        Rule({"queue": "Q", "state": "waiting"}, (Requirement("read"), Requirement("change"))),
    ),
    "set_schedule": (
        Rule(
            {**SCHEDULE, "schedule": "1h"},
            (Requirement("insert", SCHEDULES), Requirement("change", SCHEDULES), ENQUEUES),
        ),
    ),
    "pause_schedule": (requires(SCHEDULE, "change", SCHEDULES),),
    "resume_schedule": (Rule(SCHEDULE, (Requirement("change", SCHEDULES), ENQUEUES)),),
    "trigger_schedule": (Rule(SCHEDULE, (Requirement("read", SCHEDULES), ENQUEUES)),),
    "delete_schedule": (
        requires(SCHEDULE, "delete", SCHEDULES),
        Rule(
            {**SCHEDULE, "key": ""},
            (Requirement("delete", SCHEDULES), Requirement("change", "Q/raftq-functions")),
        ),
    ),
    "schedule": (requires(SCHEDULE, "read", SCHEDULES),),
    "subscribe": (
        Rule(
            SUBSCRIPTION,
            (Requirement("read", TOPIC), Requirement("insert", "R"), Requirement("change", "R")),
        ),
    ),
    # The topic's owner may also end a subscription, with ``delete`` on the topic.
    "unsubscribe": (requires(SUBSCRIPTION, "change|delete", "R"),),
    "subscriptions": (sees({"path": "Q"}),),
    "topics": (sees({"path": "Q"}),),
    "schedules": (sees({"path": "Q"}),),
    "rerun": (Rule({"id": "F"}, (Requirement("read", is_named=False), Requirement("insert"))),),
    "requeue": (
        Rule(
            {"ids": ["F"]}, (Requirement("delete", "Q/err", is_named=False), Requirement("insert"))
        ),
        Rule(
            {"queue": "Q/err"},
            (Requirement("read", "Q/err"), Requirement("delete", "Q/err"), Requirement("insert")),
        ),
    ),
    "delete_tasks": (Rule({"queue": "Q"}, (Requirement("read"), Requirement("delete"))),),
    "move_tasks": (
        Rule(
            {"queue": "Q/err", "to": "Q"},
            (Requirement("read", "Q/err"), Requirement("delete", "Q/err"), Requirement("insert")),
        ),
    ),
    "events": (sees({"after": "0"}), sees({"after": "0", "id": ["T"]})),
    "task_events": (sees({"id": "T"}),),
    "search_history": (
        requires({"queue": "Q"}, "read"),
        sees({}),
        requires({"path": "Q"}, "read"),
        sees({"queue": "/*", "state": "failed"}),
    ),
    "history_stats": (requires({"queue": "Q"}, "read"), sees({})),
    "delete_history": (
        Rule({"queue": "Q"}, (Requirement("admin"), Requirement("read"))),
        Rule({"path": "Q", "text": "x"}, (Requirement("read"), Requirement("admin"))),
        Rule({"text": "x"}, (Requirement("admin", "*"), Requirement("read", "*"))),
    ),
    "start_workflow": (requires({"workflow": "Q"}, "insert"),),
    "signal_workflow": (requires({"workflow": "Q", "key": "k", "name": "n"}, "signal|change"),),
    "fork_workflow": (
        Rule(
            {"workflow": "Q", "key": "k", "step": 1}, (Requirement("change"), Requirement("insert"))
        ),
    ),
    "workflows": (requires({"workflow": "Q"}, "read"), sees({"id": "T"})),
    "reason": (sees({"id": "T"}),),
    "failures": (sees({}), sees({"path": "Q"})),
    "failure": (sees({"queue": "Q"}),),
    "problems": (sees({}),),
    "workers": (sees({}),),
    "series": (sees({"queue": "Q"}), sees({})),
    "bottlenecks": (sees({"exact": ["Q"]}),),
    "durations": (sees({}), sees({"exact": ["Q"]})),
    "settings": (sees({}, "read|admin"),),
    "time": (Rule({}),),
    "transaction": (Rule({"queue": "Q", "xid": 1}),),
    "cluster": (Rule({}),),
    "add_member": (requires({"peer": "h:1"}, "admin", "*"),),
    "remove_member": (requires({"id": "n9"}, "admin", "*"),),
    "promote_member": (requires({"id": "n9"}, "admin", "*"),),
    "replace_member": (requires({"id": "n9", "by": "n8:1"}, "admin", "*"),),
    "transfer": (requires({}, "admin", "*"),),
    "upgrade_cluster": (requires({}, "admin", "*"),),
    "ban_member": (requires({"id": "n9"}, "admin", "*"),),
    "move_prefix": (requires({"prefix": "a", "shard": "none"}, "admin", "*"),),
    "verify": (requires({}, "admin", "*"),),
}

ENTROQ_TASK: Final = {"id": "T", "queue": "Q"}
ENTROQ_CHANGE: Final = {"oldId": ENTROQ_TASK, "newData": {"queue": "Q", "byMs": 9_000}}
ENTROQ_LEASE: Final = {"oldId": SET, "newData": {"byMs": 9_000}, "mode": "CHANGE_LEASE"}
# dialects/entroq/handlers.py
ENTROQ: Final[dict[str, tuple[Rule, ...]]] = {
    "TryClaim": (requires({"queues": ["Q"]}, "claim"),),
    "Claim": (requires({"queues": ["Q"]}, "claim"),),
    "Modify": (
        requires({"inserts": [{"queue": "Q"}]}, "insert"),
        sees({"changes": [ENTROQ_CHANGE]}, "change"),
        Rule(
            {"changes": [{"oldId": ENTROQ_TASK, "newData": {"queue": "R"}}]},
            MOVE,
        ),
        sees({"changes": [ENTROQ_CHANGE | {"mode": "CHANGE_LEASE"}]}, "change"),
        sees({"changes": [ENTROQ_CHANGE | {"mode": "CHANGE_RESET_CLAIMS"}]}, "change"),
        sees({"deletes": [ENTROQ_TASK]}, "delete"),
        sees({"depends": [ENTROQ_TASK]}, "read"),
        requires({"docInserts": [SET]}, "insert"),
        requires({"docChanges": [{"oldId": DOC, "newData": {}}]}, "change"),
        requires({"docChanges": [ENTROQ_LEASE]}, "claim"),
        requires({"docDeletes": [{"namespace": "Q", "id": "D"}]}, "delete"),
        requires({"docDepends": [SET]}, "read"),
    ),
    "Tasks": (requires({"queue": "Q"}, "read"), sees({"taskId": ["T"]})),
    "Queues": (sees({}),),
    "QueueStats": (sees({"matchExact": ["Q"]}),),
    "Time": (Rule({}),),
    "Docs": (requires({"query": {"namespace": "Q"}}, "read"),),
    "ClaimDocs": (
        requires(
            {"claimQuery": {"claimant": "me", "durationMs": 9_000, "sets": [{"set": SET}]}}, "claim"
        ),
    ),
    "NamespaceStats": (sees({}),),
}

# gRPC shares its handlers with HTTP, so one rule per method suffices to show that permissions are checked. It serves
# only version 1 of EntroQ's protocol.
ENTROQ_OVER_GRPC: Final = {name: rules[:1] for name, rules in ENTROQ.items()} | {
    "ClaimDocs": (
        requires({"claimQuery": {"claimant": "me", "durationMs": 9_000, **SET}}, "claim"),
    )
}

# dialects/taskq.py: by the handler's name
TASKQ: Final[dict[str, tuple[Rule, ...]]] = {
    "enqueue": (requires(("POST", "/apps/taskq/{}/tasks", "Q"), "insert"),),
    "dequeue": (requires(("POST", "/apps/taskq/{}/tasks/deque", "Q"), "claim"),),
    "acknowledge": (requires(("DELETE", "/apps/taskq/{}/tasks/1", "Q"), "delete"),),
}

SQS_QUEUE: Final = {"QueueUrl": "/0/Q"}
SQS_SOURCE: Final = {"SourceArn": "arn:aws:sqs::0:Q"}
SQS_REDRIVE: Final = {
    "Attributes": {"RedrivePolicy": '{"deadLetterTargetArn": "arn:aws:sqs::0:R"}'}
}
_ANY: Final = "|".join(sorted(ALL))
_TO_REDRIVE: Final = (
    Requirement("admin"), Requirement("delete"), Requirement("change"), Requirement("read"), Requirement("insert", "R"),
)  # fmt: skip


def _single_and_batch(
    action: str, entry: dict[str, Any], permission: str
) -> dict[str, tuple[Rule, ...]]:
    return {
        action: (requires(SQS_QUEUE | entry, permission),),
        f"{action}Batch": (requires({**SQS_QUEUE, "Entries": [{"Id": "a", **entry}]}, permission),),
    }


# dialects/sqs/actions.py. Here ``Q`` and ``R`` are names of SQS queues, and ``H`` is a receipt handle.
SQS: Final[dict[str, tuple[Rule, ...]]] = {
    **_single_and_batch("SendMessage", {"MessageBody": "x"}, "insert"),
    **_single_and_batch("DeleteMessage", {"ReceiptHandle": "H"}, "delete"),
    **_single_and_batch(
        "ChangeMessageVisibility", {"ReceiptHandle": "H", "VisibilityTimeout": 0}, "claim"
    ),
    "ReceiveMessage": (requires(SQS_QUEUE, "claim"),),
    "CreateQueue": (requires({"QueueName": "Q-new"}, "admin"),),
    "DeleteQueue": (Rule(SQS_QUEUE, (Requirement("admin"), Requirement("delete"))),),
    "PurgeQueue": (requires(SQS_QUEUE, "delete"),),
    "GetQueueUrl": (requires({"QueueName": "Q"}, _ANY),),
    "ListQueues": (sees({"QueueNamePrefix": "Q"}, _ANY),),
    "ListDeadLetterSourceQueues": (requires(SQS_QUEUE, "read"),),
    "GetQueueAttributes": (requires({**SQS_QUEUE, "AttributeNames": ["All"]}, "read"),),
    "SetQueueAttributes": (
        requires({**SQS_QUEUE, "Attributes": {"DelaySeconds": "1"}}, "admin"),
        Rule({**SQS_QUEUE, **SQS_REDRIVE}, _TO_REDRIVE),
    ),
    "ListQueueTags": (requires(SQS_QUEUE, "read"),),
    "TagQueue": (requires({**SQS_QUEUE, "Tags": {"a": "b"}}, "admin"),),
    "UntagQueue": (requires({**SQS_QUEUE, "TagKeys": ["a"]}, "admin"),),
    "StartMessageMoveTask": (
        Rule(
            SQS_SOURCE | {"DestinationArn": "arn:aws:sqs::0:R"},
            (Requirement("read"), Requirement("delete"), Requirement("insert", "R")),
        ),
    ),
    "ListMessageMoveTasks": (requires(SQS_SOURCE, "read"),),
    "CancelMessageMoveTask": (Rule({"TaskHandle": "00000000-0000-0000-0000-000000000000"}),),
}

# servers/text/batch.py
LINES: Final[dict[str, tuple[Rule, ...]]] = {
    "enq": (requires("enq Q 1 x", "insert"),),
    "deq": (requires("deq Q", "claim"),),
    "ack": (requires("ack Q 1", "delete"),),
    "touch": (requires("touch Q 1", "claim"),),
    "nack": (requires("nack Q 1", "claim"),),
    "stats": (sees("stats Q"),),
    "ping": (Rule("ping"),),
    "help": (Rule("help"),),
}

# servers/http/routes.py: the pages that need a token
PAGES: Final[dict[str, tuple[Rule, ...]]] = {
    "backup": (requires(("GET", "/v1/backup"), "backup|admin", "*"),),
    "import_state": (requires(("POST", "/v1/import"), "admin", "*"),),
    "abandon_import": (requires(("DELETE", "/v1/import"), "admin", "*"),),
    "token": (Rule(("GET", "/v1/token")),),
    "metrics": (requires(("GET", "/metrics"), "read|admin", "*"),),
}


def _about_docs(rules: dict[str, tuple[Rule, ...]]) -> list[tuple[str, Any]]:
    return [
        (verb, rule.request)
        for verb, known in rules.items()
        for rule in known
        if "'namespace'" in str(rule.request)
    ]


# The requests that need ``admin`` on all queues if ``Q`` is a namespace of the nodes, by protocol.
NODE_DOCS: Final = {
    "http": _about_docs(VERBS),
    "text": _about_docs(VERBS),
    "entroq-rest": _about_docs(ENTROQ),
    "entroq-connect": _about_docs(ENTROQ),
    "entroq-grpc": _about_docs(ENTROQ_OVER_GRPC),
}

_OWED: Final = {"job_header": {"owed": ["R"]}}
# The requests that need ``admin`` on all queues, because they would choose the subscribers of a message.
WRITES_OWED: Final = (
    ("modify", {"inserts": [{"queue": TOPIC, **_OWED}]}),
    ("modify", {"inserts": [{"queue": TOPIC, **_OWED}], "dry_run": True}),
    ("modify", {"inserts": [{"queue": "Q", **_OWED}]}),  # from where it could be moved
    ("modify", {"changes": [TASK | _OWED]}),
    ("modify", {"changes": [{**TASK, "queue": TOPIC, **_OWED}]}),
    (
        "modify_and_claim",
        {"modify": {"inserts": [{"queue": TOPIC, **_OWED}]}, "claim": {"queues": ["R"]}},
    ),
)


# The requests of a token with ``admin`` on only the shared limit ``R``, which the queue ``Q`` uses. Each has a part of
# its error, or "" if it succeeds. No response may name a member that the request does not name.
OWNS_LIMIT: Final = (
    ({"pattern": "R"}, "is in use"),
    ({"pattern": "Q"}, "the permission admin on queue Q"),
    ({"pattern": "Q", "only": ["uses", "rate"]}, "the permission admin on queue Q"),
    ({"pattern": "Q", "uses": "R"}, "the permission admin on queue Q"),
    # It uses another limit.
    ({"pattern": "Q/other", "only": ["uses"]}, "the permission admin on queue Q/other"),
    ({"pattern": "Q", "only": ["uses"]}, ""),
    ({"pattern": "R"}, ""),
)
