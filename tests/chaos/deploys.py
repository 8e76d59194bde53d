"""Deploy and roll back a subscriber while messages are published. This runs in the process of ``shop``.

``audit`` subscribes in every release. A bad release subscribes ``ledger`` to the wrong topic.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Final

import raftq

SUBSCRIBERS: Final = ("audit", "ledger")
BETWEEN_MESSAGES_S: Final = 0.2
RELEASE_S: Final = 2.0  # how long a release runs once it applies


class Deploys:
    """Records ``published`` for each acknowledged message, ``copy`` for each job, and at last ``drained``."""

    def __init__(
        self, path: str, url: str, record: Callable[..., None], is_over: threading.Event
    ) -> None:
        self._path, self._url, self._record, self._is_over = path, url, record, is_over
        self._topic = f"{path}/raftq-topics/paid"

    async def run(self) -> None:
        async with raftq.AsyncClient(self._url) as client, asyncio.TaskGroup() as group:
            async with self._release(self._topic, version=0):
                await self._until_subscribed(client, SUBSCRIBERS)
                publishing = group.create_task(self._publish(client))
            for version in count(1):
                async with self._release(f"{self._topic}_typo", version):
                    if not await self._until_subscribed(client, ["audit"]):
                        break
                    await asyncio.sleep(RELEASE_S)
                async with self._release(self._topic, version=0):
                    if not await self._until_subscribed(client, SUBSCRIBERS):
                        break
                    await asyncio.sleep(RELEASE_S)
            # A new release applies at once, so the round need not wait for the last rollback.
            async with self._release(self._topic, version + 1):
                await publishing
                await self._until_drained(client)
                self._record("drained")

    @asynccontextmanager
    async def _release(self, topic: str, version: int) -> AsyncIterator[None]:
        app = raftq.App(self._path, self._url)
        app.job(name="audit", on=self._topic)(self._receive)
        app.job(name="ledger", on=topic, timeout=60 + version)(self._receive)
        worker = app.worker(concurrency=10)
        async with asyncio.TaskGroup() as group:
            group.create_task(worker.serve())
            yield
            worker.stop()

    async def _receive(self, number: int) -> None:
        task = raftq.current_job().task
        subscriber = task.queue.rpartition("/")[2]
        self._record("copy", subscriber, number, task.id)

    async def _until_subscribed(self, client: raftq.AsyncClient, names: Sequence[str]) -> bool:
        """Wait until just these subscribers get the messages. Return False if the round ends first."""
        while not self._is_over.is_set():
            with suppress(raftq.RaftqError):
                found = await client.subscriptions.list(self._topic)
                if [it.queue for it in found] == [f"{self._path}/{name}" for name in names]:
                    return True
            await asyncio.sleep(BETWEEN_MESSAGES_S)
        return False

    async def _until_drained(self, client: raftq.AsyncClient) -> None:
        """Wait until no message or job is left. What has not arrived by then is lost."""
        while True:
            with suppress(raftq.RaftqError):
                if not any(queue.tasks for queue in await client.queues(prefix=f"{self._path}/")):
                    return
            await asyncio.sleep(BETWEEN_MESSAGES_S)

    async def _publish(self, client: raftq.AsyncClient) -> None:
        for number in count():
            if self._is_over.is_set():
                return
            with suppress(raftq.RaftqError):
                await client.put(self._topic, {"number": number})
                self._record("published", number)
            await asyncio.sleep(BETWEEN_MESSAGES_S)
