"""Jobs that would need an atomic write in two shards."""

import asyncio

import pytest
from tests.support.client.workers import serving
from tests.support.in_process.shard_pair import client_of, joined_shards
from tests.support.waiting import until

import raftq
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.access.authentication import Authenticator

pytestmark = pytest.mark.asyncio


async def send() -> None: ...


async def test_follow_up_in_other_shard_dead_letters_its_job_without_a_retry():
    shop, mail = raftq.App("/shop"), raftq.App("/mail").job(send)

    @shop.job
    async def charge() -> None:
        raftq.current_job().then(mail)

    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        await client.put(charge.queue, {})
        async with serving(worker := shop.worker(client=client)):
            await until(lambda: worker.stats.moved or worker.stats.retried)
        (task,) = await client.tasks(charge.dead_letter_queue)
        assert "/mail/send is in the shard mail" in task.err


@pytest.mark.parametrize("paths", [("/shop", "/mail"), ("/shop", "/mail", "/sms")])
@pytest.mark.real_time
async def test_batch_for_several_shards_raises_and_enqueues_nothing(paths):
    def enqueue(client: raftq.Client) -> None:
        with raftq.App("/shop", client).batch():
            for path in paths:
                raftq.App(path, client).job(send).enqueue()

    async with joined_shards(mail="mail", sms="sms") as shards:
        server = TextServer(Authenticator(shards["main"]), "127.0.0.1", 0)
        await server.start()
        try:
            with raftq.Client(f"raftq://127.0.0.1:{server.address[1]}") as client:
                with pytest.raises(raftq.InvalidRequest, match="one request changes one shard"):
                    await asyncio.wait_for(asyncio.to_thread(enqueue, client), 30)
                assert await asyncio.to_thread(client.queues) == []
        finally:
            await server.stop(1.0)


async def test_worker_gets_batches_from_several_shards():
    calls, apps = [], [raftq.App("/shop"), raftq.App("/mail")]

    async def note(items: list[int]) -> None:
        calls.append(sorted(items))

    functions = [app.batch_job(size=3, wait="20ms", order="fifo")(note) for app in apps]
    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        async with serving(worker := apps[0].worker(apps[1], client=client)):
            for function in functions:
                await client.put_many(
                    [raftq.Insert(function.queue, {"item": it}) for it in range(5)]
                )
            await until(lambda: worker.stats.done == 10)
        assert sorted(calls) == [[0, 1, 2], [0, 1, 2], [3, 4], [3, 4]]
