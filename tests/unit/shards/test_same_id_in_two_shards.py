"""Two teams in two shards can have tasks with the same id. A verb that is allowed for one must never read the other.

These verbs check a permission for one task, and then read more of it with the node's own permissions. The client is
connected to the shard of the other task, which a search by id finds first.
"""

import pytest
import pytest_asyncio
from msgspec.json import encode
from tests.support.client.workers import serving
from tests.support.in_process.services import ask, token
from tests.support.in_process.shard_pair import client_of, joined_shards
from tests.support.waiting import until

import raftq

pytestmark = pytest.mark.asyncio

ORDER = {"workflow": "/mail/order", "key": "7"}


@pytest_asyncio.fixture
async def node():
    async with joined_shards(mail="mail") as shards:
        yield shards["main"]


def app_of(team: str) -> raftq.App:
    app = raftq.App(f"/{team}")

    async def whose() -> str:
        return f"data of {team}"

    @app.workflow
    async def order(flow, owner: str) -> None:
        await flow.step(whose)
        await flow.step(whose)

    return app


async def finish(node, team: str) -> None:
    async with client_of(token(node, team, f"all:/{team}/*")) as client:
        value = {"owner": f"data of {team}"}
        insert = raftq.Insert(f"/{team}/order", value, id="same", key="7", kind="workflow")
        await client.modify(inserts=[insert])
        async with serving(worker := app_of(team).worker(client=client)):
            await until(lambda: worker.stats.done == 1)


async def test_timeline_and_fork_take_no_journal_from_other_shard(node):
    await finish(node, "mail")
    await finish(node, "blog")
    mail = token(node, "mail", "all:/mail/*")
    timeline = await ask(mail, "workflows", **ORDER)
    fork = await ask(mail, "fork_workflow", **ORDER, step=2)
    journal = await ask(mail, "logs", id=fork.id, journal=0)
    for reply in (timeline.workflows[0].steps, journal):
        assert "data of mail" in str(encode(reply))
        assert "data of blog" not in str(encode(reply))


async def test_requeue_takes_no_header_from_other_shard(node):
    blog, mail = (client_of(token(node, it, f"all:/{it}/*")) for it in ("blog", "mail"))
    await mail.modify(inserts=[raftq.Insert("/mail/a", {"of": "mail"}, id="same", key="7")])
    (task,) = await mail.claim("/mail/a")
    await mail.modify(changes=[task.change(queue="/mail/a/done/gc=0", delay=60)])
    await blog.put_many(
        [raftq.Insert("/blog/a", id="same", job_header={"of": "blog", "progress": 1})]
    )
    await ask(token(node, "mail", "all:/mail/*"), "requeue", queue="/mail/a", key="7")
    assert [task.job_header for task in await mail.tasks("/mail/a")] == [{}]


async def test_sender_of_signal_follows_no_workflow_in_other_shard(node):
    await finish(node, "blog")
    mail = token(node, "mail", "all:/mail/*")
    insert = raftq.Insert("/mail/order", {}, id="same", key="7", kind="workflow")
    await client_of(mail).modify(inserts=[insert])
    reply = await ask(mail, "signal_workflow", **ORDER, name="paid", wait_ms=1)
    assert (reply.accepted, reply.state) == (True, "unread")
