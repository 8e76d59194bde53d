"""Execute each operation in its *home*, the shard that ``locating`` finds for it.

One shard executes an operation as a whole. The exceptions are claims, renewals, settings and deletions of idempotency
keys: their parts are independent, so they are divided among the shards.

While a queue moves to another shard, an insert is first *closed* in the old shard, so that this shard can never execute
it too. ``moving`` explains how.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Sequence
from functools import partial
from itertools import starmap
from random import Random
from typing import Any, Final, TypeAlias

import structlog

from raftq_cluster.backends.api import UNKNOWN, Sink
from raftq_cluster.backends.raft.proposals.proposals import JoiningSink
from raftq_cluster.backends.sinks import discard_outcomes, submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core import outcomes as out
from raftq_cluster.core.outcomes import Claimed, NotDone, Outcome, Refused, Renewed
from raftq_cluster.service.facade import Service
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.waiters import found_nothing
from raftq_cluster.shards import moving
from raftq_cluster.shards.gathering import in_order_of
from raftq_cluster.shards.link import Connect, Link
from raftq_cluster.shards.locating import Locator, common_home
from raftq_cluster.shards.parts import parts_of, pattern_of, with_field
from raftq_cluster.shards.shard_file import ShardFile
from raftq_cluster.shards.wire import outcome_of

CHECK_S: Final = 60.0  # between two rounds of ``_keep_tidying``
RETRY_S: Final = 1.0  # the pause after a round that has failed
# The outcome for a client that retries a closed insert in the old shard. The new shard may have executed the insert.
MOVED: Final = NotDone(UNKNOWN, "this queue moves to another shard: ask again")

IndexedOutcome: TypeAlias = tuple[int, Outcome]

_log = structlog.get_logger(__name__)


class _Routed(list[op.Operation]):
    """Operations that all belong to the shard ``home``, so that ``submit`` need not find it again."""

    home = ""


class Router:
    """Sends each operation to ``own``, the service of this node's shard, or through a link to another shard."""

    def __init__(self, own: Service, file: ShardFile, connect: Connect) -> None:
        self.file = file
        self._own = own
        self._connect = connect
        self.links: dict[str, Link] = {}
        self.locator = Locator(own, file, self.shard)
        self._stray = ""  # a queue or namespace in this shard that belongs to another
        self._tasks: set[asyncio.Task[None]] = set()
        self._checking = asyncio.Future[None]()  # ``_apply_file`` replaces it with a task
        file.on_change = self._apply_file
        self._apply_file()

    def _apply_file(self) -> None:
        for name in self.file.shards.keys() - self.links.keys() - {self.file.own}:
            self.links[name] = Link(name, self.file, self._connect)
        self.locator.seen.clear()
        # A queue may have moved to another shard. End the waiting claims, so that their clients retry and wait there.
        self.end_waits()
        self._checking.cancel()
        self._checking = asyncio.create_task(self._keep_tidying())

    async def _keep_tidying(self) -> None:
        """Periodically look for queues that belong to another shard, and copy the settings of queues that move here."""
        while True:
            try:
                self._stray = await moving.find_stray(self._own, self.file)
                await moving.copy_settings(self._own, self.file, self.links)
                await asyncio.sleep(CHECK_S)
            except Refusal:
                await asyncio.sleep(RETRY_S)

    async def stop(self) -> None:
        """Stop tidying, and close the connections to all shards. Requests in flight there get an unknown outcome."""
        self._checking.cancel()
        await asyncio.gather(*[link.stop() for link in self.links.values()])

    def end_waits(self) -> None:
        """End the waits of this node's clients in all shards."""
        self._own.end_waits()
        for link in self.links.values():
            link.end_waits()

    def warnings(self) -> list[str]:
        """Return warnings about unreachable shards, and about data left here that belongs to another shard."""
        why = f"is still in the shard {self.file.own} and belongs to another, so nobody gets its tasks or docs"
        return ([f"{self._stray} {why}"] if self._stray else []) + [
            f"no node of the shard {name} can be reached, so its queues ({words}) cannot be used here: {self.links[name].why_not}"
            for name, words in self.file.owned().items()
            if name != self.file.own and not self.links[name].is_up
        ]

    def sink_for(self, home: str, sink: Sink) -> Sink:
        """Wrap a sink for outcomes of ``home``, to update the cache of tasks and report closed inserts as ``MOVED``."""

        def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
            self.locator.remember(home, outcomes)
            if Refused in map(type, outcomes):
                outcomes = [MOVED if moving.is_closed(item) else item for item in outcomes]
            sink(index, outcomes)

        return on_outcomes

    def shard(self, home: str) -> Service | Link:
        """Return the service of a shard, or the link to it."""
        return self._own if home == self.file.own else self.links[home]

    def split(
        self, operations: list[op.Operation], tags: list[Any], *, is_one_queue: bool = False
    ) -> list[tuple[list[op.Operation], list[Any]]]:
        """See ``split`` in ``service/api.py``. An operation whose shard is not known yet is a group of its own."""
        if home := common_home(self.locator.homes(operations[:1] if is_one_queue else operations)):
            routed = _Routed(operations)
            routed.home = home
            return [(routed, tags)]
        groups = defaultdict[object, tuple[list[Any], list[Any]]](lambda: ([], []))
        for position, home in enumerate(self.locator.homes(operations)):
            groups[home or position][0].append(operations[position])
            groups[home or position][1].append(tags[position])
        return list(groups.values())

    def submit(self, operations: Sequence[op.Operation], sink: Sink) -> None:
        """Submit each operation to its shard. ``sink`` gets all outcomes together."""
        if isinstance(operations, _Routed):
            self._submit_to(operations.home, operations, sink)
            return
        homes = self.locator.homes(operations)
        if home := common_home(homes):
            self._submit_to(home, operations, sink)
            return
        joining = JoiningSink(len(homes), sink)
        for position, (home, operation) in enumerate(zip(homes, operations, strict=True)):
            if home:
                self._submit_to(home, [operation], joining.sink_of(position))
            else:
                self.spawn(self._execute_into(joining.sink_of(position), operation))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task, and keep a reference to the task until it ends."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _submit_to(self, home: str, operations: Sequence[op.Operation], sink: Sink) -> None:
        self.shard(home).submit(operations, self.sink_for(home, sink))

    async def _execute_into(self, sink: Sink, operation: Any) -> None:
        """Find the shards of an operation, asking them if necessary, and execute it. Errors become outcomes."""
        try:
            index, outcome = await self._execute(operation)
        except Refusal as refusal:
            index, outcome = 0, outcome_of(refusal)
        except Exception:  # noqa: BLE001 - a bug must not leave the client without a response
            _log.exception("an operation for the shards failed")
            index, outcome = 0, NotDone("outcome_unknown", "the node has an internal error")
        sink(index, [outcome])

    async def _execute(self, operation: Any) -> IndexedOutcome:
        kind = op.unwrap(operation)[0]
        if kind == op.CLAIM:
            return await self._claim(operation)
        if kind == op.FORGET:
            # Any shard may have the keys. If one misses this, it only keeps them until they expire.
            for link in self.links.values():
                link.submit([operation], discard_outcomes)
            return await self.run_in(self.file.own, operation)
        if pattern := pattern_of(operation):
            homes = self.file.matching([pattern])
            answers = await asyncio.gather(*[self.run_in(home, operation) for home in homes])
            # A change of settings goes to every shard that the pattern matches. Report the first failure, if any.
            return _preferred(answers, lambda outcome: not isinstance(outcome, out.Done))
        if kind == op.RENEW:
            return await self._renew(operation)
        if home := await self.locator.find_home(operation):
            return await self._run_without_duplicate(home, operation)
        return await self._try_all(operation)

    async def _run_without_duplicate(self, home: str, operation: Any) -> IndexedOutcome:
        """Execute an operation in ``home``, unless its inserts cannot be closed in the old shards of their queues."""
        queues = [part.name for part in parts_of(operation) if part.insert is not None]
        for old in {self.file.old_owner(queue) for queue in queues} - {home}:
            # This bypasses ``sink_for``, which would turn the expected refusal into ``MOVED``.
            index, (outcome,) = await submitted(
                self.shard(old).submit, [moving.closing_copy(operation)]
            )
            if (answer := moving.answer_from_old_shard(outcome)) is not None:
                return index, answer
        return await self.run_in(home, operation)

    async def run_in(self, home: str, operation: op.Operation) -> IndexedOutcome:
        """Execute an operation in the shard ``home``."""
        index, (outcome,) = await submitted(partial(self._submit_to, home), [operation])
        return index, outcome

    async def _try_all(self, operation: op.Operation) -> IndexedOutcome:
        """Try an operation whose tasks were not found on each shard in turn, first on those that have a leader.

        The request can be a retry whose first attempt deleted the tasks. One shard then has the stored answer.
        """
        answers = []
        led = self.with_leader(self.file.shards)
        for home in [*led, *[home for home in self.file.shards if home not in led]]:
            index, outcome = await self.run_in(home, operation)
            if not (_lacks_tasks(outcome) or _is_unavailable(outcome)):
                return index, outcome
            answers.append((index, outcome))
        # Prefer "unavailable" to "the tasks are missing", because the unavailable shard may have them.
        return _preferred(answers, _is_unavailable)

    async def _claim(self, claim: op.Claim) -> IndexedOutcome:
        """Try a claim on each shard until one returns tasks, or the stored answer of an earlier attempt."""
        claims = self.claims_by_shard(claim)
        answers = []
        for home in self.with_leader(claims):
            index, outcome = await self.run_in(home, claims[home])
            if ends_claim(outcome):
                return index, outcome
            answers.append((index, outcome))
        # An unknown outcome comes first, because that shard may have leased a task. A failure is reported only if no
        # shard could be searched.
        return _preferred(answers, is_unknown, found_nothing, _is_refused)

    def with_leader(self, homes: Collection[str]) -> Collection[str]:
        """Leave out the shards without a leader, which would answer only after seconds, unless none has one."""
        return [home for home in homes if self.shard(home).status().leader] or homes

    def claims_by_shard(self, claim: op.Claim) -> dict[str, op.Claim]:
        """Split a claim by shard, in random order. A retry with the same idempotency key gets the same order."""
        queues = defaultdict[str, list[str]](list)
        for part in parts_of(claim):
            for home in part.owners(self.file):
                queues[home].append(part.name)
        parts = [(home, claim._replace(queues=tuple(names))) for home, names in queues.items()]
        Random(claim.key or None).shuffle(parts)  # noqa: S311 - not used for security
        return dict(parts)

    async def _renew(self, operation: Any) -> IndexedOutcome:
        """Renew tasks in several shards, and merge the outcomes. This node's shard reports unknown tasks as lost."""
        targets = op.unwrap(operation).targets
        ids = [id_ for id_, _ in targets]
        homes, undecided = await self.locator.locate(ids)
        by_home = defaultdict[str, list[Any]](list)
        # Tasks of an unavailable shard are reported neither as renewed nor as lost, because nobody else can claim them
        # now. Refusing the whole renewal would wrongly say that the other tasks still have their old versions.
        for id_, version in targets:
            if id_ not in undecided:
                by_home[homes.get(id_, self.file.own)].append((id_, version))
        parts = {home: with_field(operation, targets=some) for home, some in by_home.items()}
        answers = await asyncio.gather(*starmap(self.run_in, parts.items()))
        for index, outcome in answers:
            if is_unknown(outcome):
                return index, outcome  # on a retry, the other shards replay their answers
        done = [outcome for _, outcome in answers if isinstance(outcome, Renewed)]
        if not done:
            return answers[0] if answers else (0, NotDone("unavailable", "no shard can answer"))
        renewed = in_order_of(ids, [outcome.renewed for outcome in done])
        lost = in_order_of(ids, [outcome.lost for outcome in done])
        return answers[0][0], Renewed(tuple(renewed), tuple(lost))


def _preferred(
    answers: Sequence[IndexedOutcome], *tests: Callable[[Outcome], bool]
) -> IndexedOutcome:
    """Return an answer that passes the first test, or else the second, and so on; otherwise the first answer."""
    return next((answer for test in tests for answer in answers if test(answer[1])), answers[0])


def ends_claim(outcome: Outcome) -> bool:
    """Return whether a shard has returned tasks or an earlier attempt's answer, so that no other is asked."""
    return isinstance(outcome, Claimed) and not found_nothing(outcome)


def is_unknown(outcome: Outcome) -> bool:
    """Return whether the operation may or may not have been done."""
    return isinstance(outcome, NotDone) and outcome.code == UNKNOWN


def _is_refused(outcome: Outcome) -> bool:
    return isinstance(outcome, Refused)


def _is_unavailable(outcome: Outcome) -> bool:
    return getattr(outcome, "code", "") == "unavailable"


def _lacks_tasks(outcome: Outcome) -> bool:
    """Return whether an operation was refused only because its tasks do not exist."""
    return {part.reason for part in getattr(outcome, "failed", ())} == {out.MISSING}
