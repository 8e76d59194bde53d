"""Clients that combine all features on a few queues of their own.

Their requests are not recorded in the history, because their tasks may expire or be collected at any time. They find
bugs through the checks that need no history: replicas must stay identical, no node may crash, and no response may be an
internal error.
"""

from collections.abc import Mapping
from contextlib import suppress
from random import Random
from typing import Any, Final, Protocol

from tests.checkers.history import DONE
from tests.workloads.client import Client, Surroundings
from tests.workloads.generator import CLAIMANT, RequestGenerator
from tests.workloads.speaking import InvalidRequestError, Speaker, Told, refusal
from tests.workloads.text import Numbered

GENERATED: Final = "generated"  # the name under which reports count these requests
_DRAIN_PROBABILITY: Final = 0.12
_RETRY_PROBABILITY: Final = 0.2


class FeatureClient(Client):
    """Sends generated requests. Several clients share one generator, so that their requests meet in one log entry."""

    think_s = 0.04

    def __init__(
        self,
        run: Surroundings,
        name: str,
        chance: Random,
        speaker: Speaker,
        generator: RequestGenerator,
    ) -> None:
        super().__init__(run, name, chance)
        self.speaker = speaker
        self._generator = generator

    async def step(self) -> None:
        if self.chance.random() < _DRAIN_PROBABILITY:
            await self._drain()
            return
        verb, document = self._generator.request()
        with suppress(InvalidRequestError):
            await self._send(verb, document)
            has_key = "idempotency_key" in document.get("modify", document)
            if has_key and self.chance.random() < _RETRY_PROBABILITY:
                await self._send(verb, document)

    async def close(self) -> None:
        """Close the connections."""
        await self.speaker.close()

    async def _drain(self) -> None:
        """Empty a queue, because a queue that is removed and created again must not inherit stale state."""
        told = await self._send("tasks", {"queue": self._generator.queue()})
        rows = told.outcome if told.status == DONE else ()
        for claimant in sorted({row.claimant or CLAIMANT for row in rows}):
            own = [row for row in rows if (row.claimant or CLAIMANT) == claimant]
            deletes = [{"id": row.id, "version": row.version, "force": True} for row in own]
            await self._send("modify", {"claimant": claimant, "deletes": deletes})

    async def _send(self, verb: str, document: Mapping[str, Any]) -> Told:
        wait_s = document.get("wait_ms", 0) / 1_000
        told = await self.speaker.call(self.choose(), verb, document, wait_s)
        self.run_of.count(GENERATED, verb, told.code or told.status)
        if told.response is not None:
            self._generator.observe(document, told.response)
            for part in ("modify_error", "claim_error"):
                if part in told.response:
                    refusal(told.response[part]["code"])  # raises if the code is unexpected
        elif told.status != DONE:
            self._node = ""
        return told


class NumberedSpeaker(Protocol):
    """TaskQ's verbs: see ``text.TaskQ``."""

    async def enq(self, node: str, queue: str, body: bytes) -> Told: ...
    async def deq(self, node: str, queue: str) -> Told: ...
    async def ack(self, node: str, task: Numbered) -> Told: ...
    async def close(self) -> None: ...


class IntegerIdClient(Client):
    """Uses TaskQ's integer ids on the generator's queues."""

    think_s = 0.5

    def __init__(
        self,
        run: Surroundings,
        name: str,
        chance: Random,
        speaker: NumberedSpeaker,
        generator: RequestGenerator,
    ) -> None:
        super().__init__(run, name, chance)
        self.speaker = speaker
        self._generator = generator

    async def step(self) -> None:
        queue = self._generator.queue()
        if self.chance.random() < 0.4:
            self._count("enq", await self.speaker.enq(self.choose(), queue, b"numbered"))
            return
        told = self._count("deq", await self.speaker.deq(self.choose(), queue))
        if isinstance(told.outcome, Numbered) and self.chance.random() < 0.7:
            with suppress(InvalidRequestError):  # it is a workflow that has begun
                self._count("ack", await self.speaker.ack(self.choose(), told.outcome))

    async def close(self) -> None:
        """Close the connection."""
        await self.speaker.close()

    def _count(self, verb: str, told: Told) -> Told:
        self.run_of.count(GENERATED, verb, told.code or told.status)
        if told.status != DONE:
            self._node = ""
        return told
