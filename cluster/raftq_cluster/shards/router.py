"""Route each operation to its *home*: the shard that must execute it.

A queue or namespace belongs to the shard that owns the first word of its name (see ``shard_file``). For a task that is
named only by its id, the router looks in its cache of tasks of other shards, then in this node's state, and then asks
all shards. Tasks of this shard are not cached, so that requests for them cost almost nothing extra.

One shard executes an operation as a whole, and an operation that would need two is refused before anything is done. The
exceptions are claims, renewals, settings and deletions of idempotency keys, whose parts are independent.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Coroutine, Iterable, Sequence
from functools import partial
from itertools import islice, starmap
from random import Random
from typing import Any, Final, TypeAlias

import structlog

from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.raft.proposals.proposals import JoiningSink
from raftq_cluster.backends.sinks import discard_outcomes, submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core import outcomes as out
from raftq_cluster.core import queries
from raftq_cluster.core.dialect_operations import SETTLE
from raftq_cluster.core.handlers.named_ids import queues_in
from raftq_cluster.core.outcomes import Claimed, NotDone, Outcome, Refused, Renewed
from raftq_cluster.service.facade import Service
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.service.waiters import found_nothing
from raftq_cluster.shards import moving
from raftq_cluster.shards.gathering import answers_of, in_order_of
from raftq_cluster.shards.link import Connect, Link
from raftq_cluster.shards.parts import Part, awaited_by, parts_of, pattern_of, with_field
from raftq_cluster.shards.shard_file import ShardFile
from raftq_cluster.shards.wire import outcome_of

CHECK_S: Final = 60.0  # between two checks for what moving words have left behind
RETRY_S: Final = 1.0  # the pause after a check that has failed
SEEN_MAX: Final = 100_000  # tasks in the cache; when it is full, the older half is dropped
# Outcomes with tasks in the first field.
_WITH_TASKS: Final = frozenset({Claimed, out.ClaimReplayed, out.Modified, out.Transacted})
# The kinds of operations that can concern another shard, besides those that ``Router.homes`` reads.
_ROUTED_KINDS: Final = {op.TRANSACT, op.CLAIM_DOCS, op.CONFIGURE, op.CHANGE_SETTINGS, op.FORGET}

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
        self._seen: dict[str, str] = {}  # id of a task -> the other shard where it was seen last
        self._stray = ""  # a queue or namespace in this shard that belongs to another
        self._tasks: set[asyncio.Task[None]] = set()
        self._checking = asyncio.Future[None]()  # ``_apply_file`` replaces it with a task
        file.on_change = self._apply_file
        self._apply_file()

    def _apply_file(self) -> None:
        for name in self.file.shards.keys() - self.links.keys() - {self.file.own}:
            self.links[name] = Link(name, self.file, self._connect)
        self._seen.clear()
        # A queue may have moved to another shard. End the waiting claims, so that their clients retry and wait there.
        self.end_waits()
        self._checking.cancel()
        self._checking = asyncio.create_task(self._keep_checking())

    async def _keep_checking(self) -> None:
        """Look for what moving words have left behind: now, and then periodically."""
        while True:
            try:
                self._stray = await moving.find_stray(self._own, self.file)
                await moving.copy_settings(self._own, self.file, self.links)
                await asyncio.sleep(CHECK_S)
            except Refusal:
                await asyncio.sleep(RETRY_S)

    async def stop(self) -> None:
        """Stop checking for leftovers, and close the connections to all shards."""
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

    # --- finding the shard ------------------------------------------------------------------------

    def homes(self, operations: Iterable[Any]) -> list[str]:
        """Return the shard of each operation if it is known without I/O, or "" if other shards must be asked."""
        queue_home, homes = self.file.home, []
        for operation in operations:
            kind = operation[0]  # this is a hot path, so fields are read by position
            if kind == op.MODIFY:
                inserts, changes, deletes, depends = operation[4:]
                # [0] is the queue of an insert and the id of the others; [2] is the new queue of a change.
                if changes or depends or len(inserts) + len(deletes) != 1:
                    tasks = [self.task_home(task[0]) for task in (*changes, *deletes, *depends)]
                    moves = [queue_home(change[2]) for change in changes if change[2]]
                    home = _only(tasks + moves + [queue_home(insert[0]) for insert in inserts])
                else:  # most requests insert or delete one task
                    home = queue_home(inserts[0][0]) if inserts else self.task_home(deletes[0][0])
            elif kind == op.CLAIM:
                queues = operation[4]
                home = queue_home(queues[0]) if len(queues) == 1 else _only(map(queue_home, queues))
            elif kind == SETTLE:
                home = queue_home(operation[4])  # its queue
            elif kind == op.RENEW:
                home = _only([self.task_home(id_) for id_, _ in operation[4]])
            elif kind == op.GUARD:
                (home,) = self.homes([operation[4]])  # the wrapped operation
            else:
                home = "" if kind in _ROUTED_KINDS else self.file.own
            homes.append(home)
        return homes

    def task_home(self, id_: str, *, only_reads: bool = False) -> str:
        """Return the shard of a task, "" if it is unknown. If the id contains the name of a queue, that queue decides.

        Another shard may have a task with the same id. So before a task that was never claimed is changed, its shard
        counts as unknown, and all shards are asked.
        """
        if ":" in id_ and (queue := next(queues_in(id_), "")):  # the generator costs 0.5 µs
            return self.file.home(queue)
        claims = self._own.task_claims(id_)
        is_own = claims or (only_reads and claims is not None)
        return self._seen.get(id_) or (self.file.own if is_own else "")

    def last_seen(self, id_: str) -> str:
        """Return the other shard where this node saw a task last, or else this shard."""
        return self._seen.get(id_, self.file.own)

    def sink_for(self, home: str, sink: Sink) -> Sink:
        """Wrap a sink for outcomes of ``home``, to update the cache of tasks and report closed inserts as ``MOVED``."""

        def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
            if home != self.file.own or self._seen:
                self._remember(home, outcomes)
            if Refused in map(type, outcomes):
                outcomes = [moving.MOVED if moving.is_closed(item) else item for item in outcomes]
            sink(index, outcomes)

        return on_outcomes

    def _remember(self, home: str, outcomes: Sequence[Any]) -> None:
        ids = [row[0] for outcome in outcomes if type(outcome) in _WITH_TASKS for row in outcome[0]]
        if home == self.file.own:
            for id_ in self._seen.keys() & ids:  # another shard has used the same id
                del self._seen[id_]
        else:
            self._seen.update(dict.fromkeys(ids, home))
            if len(self._seen) > SEEN_MAX:
                self._seen = dict(islice(self._seen.items(), SEEN_MAX // 2, None))

    async def _locate(self, ids: Collection[str], awaited: Collection[str] = ()) -> dict[str, str]:
        """Find the shards of the tasks to change, ``ids``, and of ``awaited`` tasks. Those that no shard has are left out.

        Without ``awaited``, a shard that cannot answer is no error. If that happens, the tasks that were not found map
        to "", because they may be in that shard.

        Raises:
            Refusal: ``invalid``: two shards have a task with this id; ``unavailable``.
        """
        located = {id_: self.task_home(id_, only_reads=True) for id_ in awaited}
        located |= {id_: self.task_home(id_) for id_ in ids}
        missing = tuple(id_ for id_, home in located.items() if not home)
        if not missing:
            return located
        stale = not awaited  # a task that waits would start early if a stale answer left one out
        query = queries.Tasks("", "", missing, len(missing), omit_values=True)
        requests = {home: self.at(home).read(query, stale=stale) for home in self.file.shards}
        answers = await answers_of(requests, is_partial=stale)
        for home, answer in answers.items():
            for row in answer.value:
                other = located[row.id]
                located[row.id] = self._choose(row.id, ids, other, home) if other else home
        is_complete = len(answers) == len(requests)
        return {id_: home for id_, home in located.items() if home or not is_complete}

    def _choose(self, id_: str, to_change: Collection[str], *homes: str) -> str:
        """Choose between shards that have the same id. Only a job's key can be in two, while its word moves."""
        # A job is changed only if this node has seen it, or if it was claimed in this shard.
        may_choose = id_ in self._seen or self._own.task_claims(id_) or id_ not in to_change
        if any(queues_in(id_)) and may_choose and self.last_seen(id_) in homes:
            return self.last_seen(id_)
        why = f"the shards {' and '.join(homes)} both have a task {id_}"
        raise Refusal("invalid", f"{why}: choose ids that are unique in all shards")

    def at(self, home: str) -> Service | Link:
        """Return the service of a shard, or the link to it."""
        return self._own if home == self.file.own else self.links[home]

    # --- executing operations ---------------------------------------------------------------------

    def split(
        self, operations: list[op.Operation], tags: list[Any], *, is_one_queue: bool = False
    ) -> list[tuple[list[op.Operation], list[Any]]]:
        """See ``Shards.split``. An operation whose shard is not known yet is a group of its own."""
        if home := _only(self.homes(operations[:1] if is_one_queue else operations)):
            routed = _Routed(operations)
            routed.home = home
            return [(routed, tags)]
        groups = defaultdict[object, tuple[list[Any], list[Any]]](lambda: ([], []))
        for position, home in enumerate(self.homes(operations)):
            groups[home or position][0].append(operations[position])
            groups[home or position][1].append(tags[position])
        return list(groups.values())

    def submit(self, operations: Sequence[op.Operation], sink: Sink) -> None:
        """Submit each operation to its shard. ``sink`` gets all outcomes together."""
        homes = [operations.home] if isinstance(operations, _Routed) else self.homes(operations)
        if home := _only(homes):
            self._submit_to(home, operations, sink)
            return
        joining = JoiningSink(len(homes), sink)
        for position, (home, operation) in enumerate(zip(homes, operations, strict=True)):
            if home:
                self._submit_to(home, [operation], joining.sink_of(position))
            else:
                self.start(self._execute_into(joining.sink_of(position), operation))

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine, and keep a reference to it until it ends."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _submit_to(self, home: str, operations: Sequence[op.Operation], sink: Sink) -> None:
        self.at(home).submit(operations, self.sink_for(home, sink))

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
            for link in self.links.values():
                link.submit([operation], discard_outcomes)
            return await self.run(self.file.own, operation)
        if pattern := pattern_of(operation):
            homes = self.file.matching([pattern])
            answers = await asyncio.gather(*[self.run(home, operation) for home in homes])
            # A change of settings goes to every shard that the pattern matches. Report the first failure, if any.
            return min(answers, key=lambda answer: isinstance(answer[1], out.Done))
        if kind == op.RENEW:
            return await self._renew(operation)
        if home := await self.find_home(operation):
            return await self._run_once(home, operation)
        return await self._try_all(operation)

    async def find_home(self, operation: Any) -> str:
        """Return the shard of an operation that one shard must execute as a whole.

        Return "" if the shard is unknown: the operation names only tasks that do not exist, or one of its tasks was not
        found while a shard could not answer.

        Raises:
            Refusal: the operation needs several shards; ``unavailable``.
        """
        parts = list(parts_of(operation))
        awaited = awaited_by(operation)  # the ids in ``after``
        inserted = {part.id: part.owners(self.file) for part in parts if part.insert is not None}
        # A part without the name of a queue or namespace refers to an existing task, which must be located by its id.
        ids = {part.id for part in parts if not part.name}
        located = await self._locate(ids - inserted.keys(), {*awaited} - inserted.keys())
        # Each part with the shards that can execute it. Tasks that no shard has are left out.
        placed = [
            (part, part.owners(self.file) if part.name else (located[part.id],))
            for part in parts
            if part.name or part.id in located
        ]
        if not placed or "" in located.values():
            return ""
        # The first part decides. While its word moves, a new task goes to the old shard if it waits for a task there.
        candidates = placed[0][1]
        awaited_shards = {located.get(id_) for id_ in awaited}
        home = next((name for name in candidates if name in awaited_shards), candidates[0])
        for id_ in awaited:  # a task would never learn that a task of another shard has ended
            shards = inserted.get(id_) or [located.get(id_, home)]
            if home not in shards:
                why = f"a task can wait only for tasks of its own shard, and {id_} is in the shard {shards[0]}"
                raise Refusal("invalid", f"{why}: let that job enqueue this one when it ends")
        _refuse_cross_shard(home, placed)
        return home

    async def _run_once(self, home: str, operation: Any) -> IndexedOutcome:
        """Execute an operation in ``home``, unless the old shard of a moving queue has done its inserts: see ``moving``."""
        queues = [part.name for part in parts_of(operation) if part.insert is not None]
        for old in {self.file.owners(queue)[-1] for queue in queues} - {home}:
            index, (outcome,) = await submitted(self.at(old).submit, [moving.closed(operation)])
            if (answer := moving.first_answer(outcome)) is not None:
                return index, answer
        return await self.run(home, operation)

    async def run(self, home: str, operation: op.Operation) -> IndexedOutcome:
        """Execute an operation in the shard ``home``."""
        index, (outcome,) = await submitted(partial(self._submit_to, home), [operation])
        return index, outcome

    async def _try_all(self, operation: op.Operation) -> IndexedOutcome:
        """Try an operation on each shard in turn, because its tasks were not found.

        The request can be a retry whose first attempt deleted the tasks. One shard then has the stored answer.
        """
        answers = []
        for home in sorted(self.file.shards, key=lambda home: not self.at(home).status().leader):
            index, outcome = await self.run(home, operation)
            if not (_lacks_tasks(outcome) or _is_unavailable(outcome)):
                return index, outcome
            answers.append((index, outcome))
        # Prefer "unavailable" to "the tasks are missing", because the unavailable shard may have them.
        return min(answers, key=lambda answer: _lacks_tasks(answer[1]))

    async def _claim(self, claim: op.Claim) -> IndexedOutcome:
        """Try a claim on each shard until one returns tasks, or the stored answer of an earlier attempt."""
        parts = self.parts_of_claim(claim)
        answers = []
        for home in self.with_leader(parts):
            index, outcome = await self.run(home, parts[home])
            if isinstance(outcome, Claimed) and not found_nothing(outcome):
                return index, outcome
            answers.append((index, outcome))
        # Prefer "nothing is ready", then any other failure. "Unavailable" comes last, because it tells the client that
        # nothing was done, which must be true of all shards.
        return min(answers, key=lambda a: (not found_nothing(a[1]), _is_unavailable(a[1])))

    def with_leader(self, homes: Collection[str]) -> Collection[str]:
        """Leave out the shards without a leader, which would answer only after seconds, unless none has one."""
        return [home for home in homes if self.at(home).status().leader] or homes

    def parts_of_claim(self, claim: op.Claim) -> dict[str, op.Claim]:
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
        targets = op.unwrap(operation)[4]  # field 4 has the id and the version of each task
        ids = [id_ for id_, _ in targets]
        located = await self._locate(ids)
        targets_by_home = defaultdict[str, list[Any]](list)
        for target in targets:
            targets_by_home[located.get(target[0], self.file.own)].append(target)
        # Tasks of an unavailable shard are reported neither as renewed nor as lost, because nobody else can claim them
        # now. Refusing the whole renewal would wrongly say that the other tasks still have their old versions.
        targets_by_home.pop("", None)
        parts = {home: with_field(operation, 4, some) for home, some in targets_by_home.items()}
        answers = await asyncio.gather(*starmap(self.run, parts.items()))
        for index, outcome in answers:
            if isinstance(outcome, NotDone) and outcome.code == "outcome_unknown":
                return index, outcome  # on a retry, the other shards replay their answers
        done = [outcome for _, outcome in answers if isinstance(outcome, Renewed)]
        if not done:
            return answers[0] if answers else (0, NotDone("unavailable", "no shard can answer"))
        renewed = in_order_of(ids, [outcome.renewed for outcome in done])
        lost = in_order_of(ids, [outcome.lost for outcome in done])
        return answers[0][0], Renewed(tuple(renewed), tuple(lost))


def _only(homes: Iterable[str]) -> str:
    """Return the shard on which all parts agree, or "" if they differ."""
    different = set(homes)
    return different.pop() if len(different) == 1 else ""


def _is_unavailable(outcome: Outcome) -> bool:
    return getattr(outcome, "code", "") == "unavailable"


def _lacks_tasks(outcome: Outcome) -> bool:
    """Return whether an operation was refused only because its tasks do not exist."""
    return {part.reason for part in getattr(outcome, "failed", ())} == {out.MISSING}


def _refuse_cross_shard(home: str, placed: Sequence[tuple[Part, tuple[str, ...]]]) -> None:
    """Refuse an operation that needs another shard besides ``home``.

    If only inserts belong elsewhere, they are listed as failed parts, so that the client can send them separately.
    """
    elsewhere = [(part, shards[0]) for part, shards in placed if home not in shards]
    if not elsewhere:
        return
    part, other = elsewhere[0]
    what = part.name or f"the task {part.id}"
    why = f"one request changes one shard, and {what} is in the shard {other}, the rest in {home}: send two requests"
    inserts = [(part.insert, part.id) for part, _ in elsewhere if part.insert is not None]
    if len(inserts) < len(elsewhere):
        raise Refusal("invalid", why)
    failed = [out.FailedPart(out.INSERT, position, id_, out.SHARD) for position, id_ in inserts]
    raise refusal_of(Refused("dependency", why, tuple(failed)))
