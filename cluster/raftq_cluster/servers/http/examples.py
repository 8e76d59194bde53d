"""Examples for the OpenAPI document: one request and its response for each verb.

Tests check that every example is valid.
"""

from typing import Any, Final, NamedTuple, TypeAlias

Json: TypeAlias = dict[str, Any]

_NOW_MS: Final = 1_800_000_000_000
_BULK_REPLY: Final = {
    "count": 120,
    "workflows": 0,
    "claimed": 0,
    "before": _NOW_MS,
    "kept": 0,
    "undoable": 0,
    "dependents": [],
}
_SUBSCRIPTION: Final = {"topic": "/shop/raftq-topics/paid", "queue": "/mail/receipt"}
_SUBSCRIBED: Final = {"in_code": True, "set_by": "mail", "since": _NOW_MS}
_SCHEDULE_NAME: Final[dict[str, Any]] = {"queue": "/shop/report", "key": "acme"}
_SCHEDULE: Final[dict[str, Any]] = _SCHEDULE_NAME | {
    "group": "acme", "schedule": "0 3 * * *", "timezone": "Asia/Tokyo", "arguments": {"shop": "acme"}, "meta": {},
    "headers": {"user": "ada"},
    "jitter_ms": 0, "start": None, "end": None, "overlap": True, "priority": 0, "keep_ms": None, "expires_ms": None,
    "history": True, "paused": False, "due": _NOW_MS, "error": "", "set_by": "web", "created": _NOW_MS - 60_000,
    "last_job": "", "undeclared_since": None, "next_times": [], "runs": [],
}  # fmt: skip
_ID: Final = "w8k2m4tq9x3c1"


class Example(NamedTuple):
    """The document of a request and that of its response."""

    request: Json
    reply: Json


# A task that has not been claimed yet, without its value.
_READY: Final[Json] = {
    "id": _ID,
    "version": 0,
    "queue": "/mail/out",
    "at": _NOW_MS,
    "claimant": "",
    "claims": 0,
    "attempt": 0,
    "priority": 0,
    "err": "",
    "origin": "",
    "expired_leases": 0,
    "created": _NOW_MS,
    "modified": _NOW_MS,
}
_CLAIMED: Final[Json] = _READY | {
    "version": 1,
    "at": _NOW_MS + 30_000,
    "claimant": "worker-1",
    "claims": 1,
}
_VALUE: Final[Json] = {"value": {"to": "ada@example.org"}}
_DOC: Final[Json] = {
    "namespace": "/mail/state",
    "id": "w8k2m4tq9x3d1",
    "version": 0,
    "key": "ada",
    "secondary_key": "",
    "claimant": "",
    "at": _NOW_MS,
    "created": _NOW_MS,
    "modified": _NOW_MS,
}
_CLUSTER: Final[Json] = {
    "cluster_id": "5f0c7f4e",
    "node": "n1",
    "backend": "raft",
    "durability": "fdatasync",
    "term": 1,
    "leader": "n1",
    "index": 42,
    "banned": [],
    "log_format": 3,
    "warnings": [],
    "notes": [],
    "is_crowded": False,
    "max_value_bytes": 16_777_216,
    "max_body_bytes": 37_748_736,
    "members": [
        {
            "id": "n1",
            "role": "leader",
            "peer": "127.0.0.1:7678",
            "http": "127.0.0.1:7677",
            "text": "127.0.0.1:7979",
            "applied": 42,
            "lag": 0,
            "last_contact_ms": 0,
            "version": "0.3.0",
            "clock": "ok",
            "clock_offset_ms": 0,
            "up_ms": 86_400_000,
            "is_full": False,
            "disk_stalled": False,
            "outage": "",
            "is_voter": True,
            "verified": 41,
            "unreachable": [],
            "warnings": [],
            "memory_bytes": 5_200_000,
            "value_file_bytes": 163_000_000,
        }
    ],
}

# Two events in the history of the task ``_ID``.
_INSERTED: Final[Json] = {
    "cursor": "41-1",
    "at": _NOW_MS,
    "kind": "inserted",
    "queue": "/mail/out",
    "id": _ID,
    "by": "web-1",
}
_FAILED: Final[Json] = {
    "cursor": "42-1",
    "at": _NOW_MS + 900,
    "kind": "failed",
    "queue": "/mail/out",
    "id": _ID,
    "version": 2,
    "by": "worker-1",
    "to": "/mail/out/err",
    "error": "RecipientRefused: no such mailbox",
}
# A group of failed tasks with the same error.
_FAILURE: Final = {
    "error": "RecipientRefused: … no such mailbox",
    "queue": "/mail/out/err",
    "origin": "/mail/out",
    "tasks": 12,
    "first": _NOW_MS - 60_000,
    "last": _NOW_MS,
    "examples": [_ID],
    "example": "RecipientRefused: ada@example.org: no such mailbox",
}

EXAMPLES: Final[dict[str, Example]] = {
    "claim": Example(
        {"queues": ["/mail/out"], "claimant": "worker-1", "lease_ms": 30_000, "wait_ms": 10_000},
        {"tasks": [_CLAIMED | _VALUE]},
    ),
    "modify": Example(
        {
            "claimant": "worker-1",
            "inserts": [{"queue": "/mail/sent"} | _VALUE],
            "deletes": [{"id": _ID, "version": 1}],
        },
        {"inserted": [_READY | {"id": "w8k2m4tq9x3c2", "queue": "/mail/sent"}], "changed": []},
    ),
    "modify_and_claim": Example(
        {
            "modify": {"claimant": "worker-1", "deletes": [{"id": "w8k2m4tq9x3c0", "version": 1}]},
            "claim": {"claimant": "worker-1", "queues": ["/mail/out"]},
        },
        {"modify": {"inserted": [], "changed": []}, "claim": {"tasks": [_CLAIMED | _VALUE]}},
    ),
    "renew": Example(
        {
            "claimant": "worker-1",
            "tasks": [
                {"id": _ID, "version": 1, "progress": {"pct": 40}},
                {"id": "gone", "version": 4},
            ],
            "lease_ms": 30_000,
        },
        {
            "renewed": [_CLAIMED | {"version": 2}],
            "lost": [{"id": "gone", "reason": "missing"}],
            "dropped_progress": [
                {
                    "id": _ID,
                    "code": "forbidden",
                    "detail": "this needs the permission change on queue /mail/out",
                }
            ],
        },
    ),
    "docs": Example({"namespace": "/mail/state", "key": "ada"}, {"docs": [_DOC | _VALUE]}),
    "claim_docs": Example(
        {
            "claimant": "worker-1",
            "sets": [{"namespace": "/mail/state", "key": "ada"}],
            "task": {"id": _ID, "version": 1},
        },
        {
            "sets": [
                {
                    "namespace": "/mail/state",
                    "key": "ada",
                    "version": 1,
                    "claimant": "worker-1",
                    "at": _NOW_MS + 30_000,
                    "docs": 1,
                }
            ],
            "docs": [
                _DOC | {"version": 1, "claimant": "worker-1", "at": _NOW_MS + 30_000} | _VALUE
            ],
        },
    ),
    "namespaces": Example(
        {"prefix": ["/mail/"]},
        {"namespaces": [{"name": "/mail/state", "docs": 1, "claimed": 0, "sets": 1}]},
    ),
    "forget": Example({"keys": ["b6f1-0007", "b6f1-0008"]}, {}),
    "queues": Example(
        {"prefix": ["/mail/"], "sort": "tasks"},
        {
            "total": {
                "queues": 1,
                "ready": 1,
                "paused": 0,
                "claimed": 1,
                "delayed": 1,
                "suspended": 0,
                "failed": 0,
                "finished": 0,
                "oldest_ready_at": _NOW_MS,
                "claimable": 1,
                "claimable_since": _NOW_MS,
                "demand": 2,
            },
            "queues": [
                {
                    "name": "/mail/out",
                    "tasks": 3,
                    "ready": 1,
                    "claimed": 1,
                    "delayed": 1,
                    "max_claims": 1,
                    "oldest_ready_at": _NOW_MS,
                    "order": "random",
                    "paused": False,
                    "claimable": 1,
                    "claimable_since": _NOW_MS,
                    "blocked": 0,
                    "retrying": 0,
                    "suspended": 0,
                    "role": "work",
                    "function": "/mail/out",
                }
            ],
        },
    ),
    "tasks": Example({"queue": "/mail/out", "limit": 10}, {"tasks": [_READY | _VALUE]}),
    "task": Example({"id": _ID}, _READY | _VALUE),
    "job": Example(
        {"id": _ID, "wait_ms": 10_000},
        {
            "id": _ID,
            "queue": "/shop/resize",
            "state": "finished",
            "attempt": 0,
            "arguments": {"width": 320},
            "result": "small.png",
        },
    ),
    "events": Example(
        {"prefix": ["/mail/"], "after": "40", "wait_ms": 10_000},
        {"events": [_INSERTED, _FAILED], "cursor": "42-1"},
    ),
    "logs": Example(
        {"id": _ID, "journal": 0, "inbox": 0},
        {
            "journal": {
                "start": 0,
                "end": 1,
                "position": 0,
                "records": [{"type": "entry", "at": _NOW_MS - 900, "value": {"step": 1}}],
            },
            "inbox": {
                "start": 0,
                "end": 1,
                "position": 0,
                "records": [
                    {
                        "type": "signal",
                        "at": _NOW_MS,
                        "value": True,
                        "name": "paid",
                        "sender": "ada",
                    }
                ],
            },
            "stream": {"start": 0, "end": 0, "position": 0, "records": []},
        },
    ),
    "stream": Example(
        {"id": _ID, "after": 7, "wait_ms": 10_000},
        {
            "events": [
                {"type": "retry", "cursor": 8, "at": _NOW_MS - 900},
                {"type": "chunk", "cursor": 9, "at": _NOW_MS, "value": "Hello"},
                {"type": "end", "cursor": 9, "state": "finished"},
            ],
            "cursor": 9,
        },
    ),
    "task_events": Example(
        {"id": _ID}, {"events": [_INSERTED, _FAILED], "since": _NOW_MS - 60_000}
    ),
    "search_history": Example(
        {"queue": "/mail/*", "text": "ada@example.org"},
        {
            "records": [
                {
                    "cursor": f"{_NOW_MS}-42991617",
                    "id": _ID,
                    "queue": "/mail/out",
                    "state": "finished",
                    "created": _NOW_MS - 900,
                    "ended": _NOW_MS,
                    "expires": _NOW_MS + 604_800_000,
                    "value": {"to": "ada@example.org"},
                    "attempts": [
                        {
                            "number": 1,
                            "outcome": "finished",
                            "started": _NOW_MS - 850,
                            "ended": _NOW_MS,
                            "worker": "mailer-1",
                        }
                    ],
                }
            ],
            "attempts": [],
            "next": "",
            "gaps": [],
        },
    ),
    "start_workflow": Example(
        {"workflow": "/shop/order", "key": "7", "arguments": {"number": 7}},
        {"id": _ID, "duplicate": False},
    ),
    "signal_workflow": Example(
        {"workflow": "/shop/order", "key": "7", "name": "approved", "value": True},
        {"id": _ID, "accepted": True},
    ),
    "jobs": Example({"path": "/mail", "state": "failed"}, {"tasks": []}),
    "trace": Example({"header": "order=123"}, {"jobs": [], "gaps": []}),
    "job_counts": Example(
        {"prefix": ["/mail/"]},
        {
            "functions": [
                {
                    "name": "/mail/out",
                    "waiting": 1,
                    "scheduled": 0,
                    "retrying": 0,
                    "blocked": 0,
                    "running": 1,
                    "suspended": 0,
                    "failed": 2,
                    "ended": 7,
                }
            ]
        },
    ),
    "cancel": Example(
        {"queue": "/shop/order", "key": "7"},
        {
            "results": [{"id": _ID, "outcome": "cancelled"}],
            "counts": {"cancelled": 1},
            "needs_fork": 0,
            "undoable": 0,
            "claimed": 0,
        },
    ),
    "requeue": Example(
        {"path": "/mail", "err": "Connection refused"},
        {
            "results": [{"id": _ID, "outcome": "requeued"}],
            "counts": {"requeued": 1},
            "needs_fork": 0,
            "undoable": 0,
            "claimed": 0,
            "before": _NOW_MS,
        },
    ),
    "set_schedule": Example(
        {
            "queue": "/shop/report",
            "key": "acme",
            "group": "acme",
            "schedule": "0 3 * * *",
            "timezone": "Asia/Tokyo",
            "arguments": {"shop": "acme"},
        },
        {"due": _NOW_MS, "paused": False},
    ),
    "schedules": Example({"path": "/shop", "group": "acme"}, {"schedules": [_SCHEDULE]}),
    "schedule": Example(_SCHEDULE_NAME, _SCHEDULE | {"next_times": [_NOW_MS]}),
    "pause_schedule": Example(_SCHEDULE_NAME, {"due": None, "paused": True}),
    "resume_schedule": Example(_SCHEDULE_NAME, {"due": _NOW_MS, "paused": False}),
    "trigger_schedule": Example(_SCHEDULE_NAME, {"id": _ID, "queue": "/shop/report"}),
    "delete_schedule": Example(_SCHEDULE_NAME, {"deleted": True}),
    "topics": Example(
        {"path": "/shop"},
        {
            "topics": [
                {
                    "name": _SUBSCRIPTION["topic"],
                    "subscribers": [
                        {
                            "queue": _SUBSCRIPTION["queue"],
                            **_SUBSCRIBED,
                            "held_until": 0,
                            "owed": 0,
                            "error": "",
                            "health": "failing",
                            "waiting": 0,
                            "retrying": 22,
                            "failed": 23,
                        }
                    ],
                    "backlog": 0,
                    "delayed": 2,
                    "unrouted": 0,
                    "more_unrouted": False,
                    "missing": [],
                }
            ]
        },
    ),
    "subscribe": Example(_SUBSCRIPTION, {"changed": True}),
    "unsubscribe": Example(_SUBSCRIPTION, {"changed": True}),
    "subscriptions": Example({"path": "/shop"}, {"subscriptions": [_SUBSCRIPTION | _SUBSCRIBED]}),
    "delete_tasks": Example(
        {"queue": "/mail/out/err", "err": "no such mailbox"},
        _BULK_REPLY,
    ),
    "move_tasks": Example(
        {"queue": "/mail/out", "to": "/mail/send"},
        _BULK_REPLY,
    ),
    "rerun": Example(
        {"id": _ID}, {"id": "5c1d0e7a9b3f42d8a6e0", "queue": "/shop/order", "duplicate": False}
    ),
    "fork_workflow": Example({"workflow": "/shop/order", "key": "7", "step": 3}, {"id": _ID}),
    "workflows": Example(
        {"workflow": "/shop/order", "key_prefix": "7", "signal": "approved"},
        {
            "workflows": [
                {
                    "id": _ID,
                    "workflow": "/shop/order",
                    "state": "suspended",
                    "status": "waiting for signal approved",
                    "created": _NOW_MS,
                    "modified": _NOW_MS,
                    "arguments": {"number": 7},
                    "key": "7",
                    "waits": {"signals": ["approved"]},
                }
            ],
            "gaps": [],
        },
    ),
    "history_stats": Example(
        {"queue": "/mail/out"},
        {
            "periods": [
                {
                    "at": _NOW_MS - _NOW_MS % 3_600_000,
                    "finished": 9,
                    "failed": 1,
                    "cancelled": 0,
                    "retried": 2,
                    "p50_ms": 864,
                    "p95_ms": 2_176,
                    "histogram": [[864, 8], [2_176, 2]],
                }
            ],
            "gaps": [],
        },
    ),
    "delete_history": Example({"text": "ada@example.org"}, {"deleted": 3}),
    "reason": Example(
        {"id": _ID},
        {
            "code": "paused",
            "text": "the queue /mail/out is paused",
            "do": "raftq queues resume /mail/out",
            "until": 0,
            "task": "",
        },
    ),
    "bottlenecks": Example(
        {"exact": ["/mail/out"]},
        {
            "bottlenecks": [
                {
                    "name": "/mail/out",
                    "shared": False,
                    "uses": "/mail/smtp",
                    "members": [],
                    "ready": 812,
                    "running": 3,
                    "started_per_s": 19.6,
                    "code": "rate",
                    "text": "the shared limit /mail/smtp has reached its rate of 20/s",
                    "do": "to raise the limit: raftq queues set /mail/smtp --rate NUMBER/s",
                    "retries": "",
                    "order": "random",
                    "holds": {},
                    "budgets": [],
                    "budget": None,
                }
            ]
        },
    ),
    "series": Example(
        {"queue": "/mail/out"},
        {
            "step_ms": 15_000,
            "end": _NOW_MS,
            "inserted": [12, 15],
            "claimed": [12, 14],
            "done": [11, 14],
            "retried": [1, 0],
            "failed": [0, 0],
        },
    ),
    "durations": Example(
        {"prefix": ["/mail/"]},
        {
            "queues": [
                {
                    "name": "/mail/out",
                    "waited_ms": {"tasks": 812, "p50": 4, "p95": 46, "p99": 184},
                    "ran_ms": {"tasks": 809, "p50": 232, "p95": 992, "p99": 3_968},
                }
            ]
        },
    ),
    "failures": Example({"path": "/mail"}, {"failures": [_FAILURE]}),
    "failure": Example(
        {"queue": "/mail/out", "error": "no such mailbox"},
        {
            "failure": _FAILURE,
            "sampled": 12,
            "others": 50,
            "shared": [
                {
                    "kind": "value",
                    "name": "list",
                    "value": "customers-2019",
                    "tasks": 11,
                    "of": 12,
                    "others": 2,
                    "others_of": 50,
                }
            ],
        },
    ),
    "problems": Example(
        {},
        {
            "problems": [
                {
                    "kind": "queue_paused",
                    "severity": "note",
                    "what": "/mail/out is paused",
                    "why": "Its tasks wait until it is resumed.",
                    "do": "raftq queues resume /mail/out",
                    "since": _NOW_MS - 60_000,
                    "tasks": 3,
                    "queue": "/mail/out",
                }
            ]
        },
    ),
    "workers": Example(
        {},
        {
            "workers": [
                {
                    "name": "worker-1",
                    "node": "n1",
                    "since": _NOW_MS - 60_000,
                    "last_seen_at": _NOW_MS,
                    "queues": ["/mail/out"],
                    "ended_at": 0,
                }
            ]
        },
    ),
    "time": Example({}, {"now": _NOW_MS}),
    "transaction": Example({"queue": "/mail/out", "xid": 731}, {"state": "committed"}),
    "cluster": Example({}, _CLUSTER),
    "add_member": Example({"peer": "127.0.0.1:7688", "voter": True}, _CLUSTER),
    "remove_member": Example({"id": "n3"}, _CLUSTER),
    "ban_member": Example({"id": "n3"}, _CLUSTER),
    "promote_member": Example({"id": "n4"}, _CLUSTER),
    "replace_member": Example({"id": "n3", "by": "127.0.0.1:7708"}, _CLUSTER),
    "transfer": Example({"to": "n1"}, _CLUSTER),
    "upgrade_cluster": Example({}, _CLUSTER),
    "move_prefix": Example(
        {"prefix": "news", "shard": "mail"},
        {"owner": "main", "state": "copying", "tasks": 1200, "failure": ""},
    ),
    "verify": Example(
        {},
        {
            "entry": 42,
            "members": [
                {"id": "n1", "state": "same", "digest": "1c6fa1f9f1cd4b0d8c3f5dd0f9a2e3b7"},
                {"id": "n2", "state": "pending", "digest": ""},
            ],
        },
    ),
    "settings": Example(
        {}, {"settings": [{"pattern": "/mail/*", "order": "fifo", "paused": False}]}
    ),
    "groups": Example(
        {"queue": "/mail/out"},
        {
            "groups": [
                {
                    "queue": "/mail/out",
                    "name": "acme",
                    "ready": 1_200,
                    "running": 0,
                    "retrying": 0,
                    "oldest_ready_at": 1_800_000_000_000,
                    "code": "snoozed",
                    "reason": "the group acme is snoozed for another 8s (HTTP 429)",
                    "until": 1_800_000_060_000,
                    "max_running": 20,
                    "rate": "100/s",
                }
            ]
        },
    ),
    "configure_group": Example(
        {"queue": "/mail/out", "group": "acme", "max_running": 20, "rate": "100/s"}, {}
    ),
    "pause_group": Example(
        {"queue": "/mail/out", "group": "acme", "duration_ms": 600_000, "reason": "maintenance"}, {}
    ),
    "resume_group": Example({"path": "/mail/out", "group": "acme"}, {}),
    "configure": Example(
        {"pattern": "/mail/*", "order": "fifo", "paused": False, "max_lease_ms": 600_000}, {}
    ),
}
