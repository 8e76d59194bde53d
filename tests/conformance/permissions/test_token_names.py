"""Events and records name the token of a request: on each store, in another shard, and with a policy agent."""

import asyncio
from typing import Any

import pytest
from tests.conformance.permissions.restricted_nodes import Tokens, insert
from tests.support.client.workers import serving
from tests.support.in_process.services import ask, other_shard, token
from tests.support.in_process.shard_pair import client_of
from tests.support.waiting import until

import raftq
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.core.permissions import ALL, EVERYWHERE
from raftq_cluster.service.access.authorization import AuthorizedService

pytestmark = pytest.mark.asyncio

QUEUE = "/shop/send"


async def record_of(client: Any, id_: str) -> Any:
    return (await ask(client, "search_history", id=id_)).records[0]


async def test_bulk_and_single_actions_name_token_beside_claimant(tokens: Tokens) -> None:
    team = tokens("read,insert,claim,change,delete:/shop/*")
    reader = team.with_permissions(ALL, EVERYWHERE)
    await ask(reader, "configure", pattern=QUEUE, history_ms=60_000)
    await insert(team, QUEUE, "failed")
    await ask(team, "claim", queues=[QUEUE], claimant="w")
    failure = {"id": "failed", "version": 1, "queue": f"{QUEUE}/err", "err": "no", "delay_ms": 0}
    await ask(team, "modify", claimant="w", changes=[failure])
    await ask(team, "requeue", queue=QUEUE, claimant="billing")
    await insert(team, QUEUE, "cancelled")
    await insert(team, QUEUE, "dependent", after=["cancelled"], after_needs="success")
    await ask(team, "cancel", ids=["cancelled"], claimant="billing")
    await ask(team, "delete_tasks", queue=QUEUE, claimant="billing")

    for id_, by in {"failed": "billing", "cancelled": "billing", "dependent": "anonymous"}.items():
        event = (await ask(reader, "task_events", id=id_)).events[-1]
        record = await record_of(reader, id_)
        assert (event.token, record.token, event.by, record.state) == (
            "team",
            "team",
            by,
            "cancelled",
        )
    record = await record_of(reader, "failed")
    assert [(one.kind, one.by, one.token) for one in record.actions] == [
        ("requeued", "billing", "team")
    ]
    assert {attempt.outcome for attempt in record.attempts} <= {"failed", "cancelled"}
    periods = (await ask(reader, "history_stats", queue=QUEUE)).periods
    assert sum(period.cancelled for period in periods) == 3


async def test_forwarded_deletion_names_issuer_of_a_signed_token() -> None:
    async with other_shard("shop") as node:
        claims = {"iss": "https://login.example.org"}
        ada = AuthorizedService(node, Principal("ada@example.org", parse_grants(["all:*"]), claims))
        await insert(ada, QUEUE, "a")
        await ask(ada, "delete_tasks", queue=QUEUE)
        event = (await ask(ada, "events", prefix=[QUEUE], after="0")).events[-1]
        assert (event.kind, event.token) == ("deleted", "ada@example.org (login.example.org)")


async def test_cancelled_workflow_and_its_children_name_canceller_and_worker() -> None:
    app = raftq.App("/shop")

    @app.job
    async def send() -> None:
        await asyncio.Event().wait()

    @app.workflow
    async def inner(flow) -> None:
        await flow.child(send)

    @app.workflow
    async def outer(flow) -> None:
        await flow.child(inner)

    async with other_shard("shop") as node, client_of(token(node, "worker", "all:*")) as client:
        started = await ask(node, "start_workflow", workflow=outer.queue)
        async with serving(worker := app.worker(client=client, lease="1s", concurrency=4)):
            await until(lambda: worker.stats.released == 2)
            await ask(token(node, "ops", "all:/shop/*"), "cancel", ids=[started.id])
            await until(lambda: worker.stats.done == 2)
        records = (await ask(node, "search_history", path="/shop")).records
    assert {record.queue: (record.token, record.via) for record in records} == dict.fromkeys(
        (send.queue, inner.queue, outer.queue), ("ops", "worker")
    )
