"""Execute one operation in several shards, and combine their outcomes.

Shards have no common transaction, so one can succeed while another fails. Each function here has the rule for one kind
of operation. Its argument ``run_in`` executes an operation in the shard with a given name.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from random import Random
from typing import TypeAlias

from raftq_cluster.apis.shard_rules import in_order_of
from raftq_cluster.backends.api import UNKNOWN
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import MISSING, Claimed, Done, NotDone, Outcome, Refused, Renewed
from raftq_cluster.service.waiters import found_nothing
from raftq_cluster.shards.owners import Owners

IndexedOutcome: TypeAlias = tuple[int, Outcome]  # with the log index of the shard that responded
RunIn: TypeAlias = Callable[[str, op.Operation], Awaitable[IndexedOutcome]]


def claims_by_shard(claim: op.Claim, owners: Owners) -> dict[str, op.Claim]:
    """Split a claim by shard, in random order. A retry with the same idempotency key gets the same order."""
    queues = defaultdict[str, list[str]](list)
    for name in claim.queues:
        queues[owners.of(name)].append(name)
    claims = [(shard, claim._replace(queues=tuple(names))) for shard, names in queues.items()]
    Random(op.header_of(claim).key or None).shuffle(claims)  # noqa: S311 - not used for security
    return dict(claims)


async def claim(run_in: RunIn, claims: Mapping[str, op.Claim]) -> IndexedOutcome:
    """Claim in the shards sequentially, until one returns tasks or replays an earlier attempt.

    A shard that fails is skipped, so that it does not keep a worker from the tasks of the others. If that shard has
    leased a task without our knowing, the task is free again when its lease expires.
    """
    responses = []
    for shard, claim_there in claims.items():
        index, outcome = await run_in(shard, claim_there)
        if ends_claim(outcome):
            return index, outcome
        responses.append((index, outcome))
    # An unknown outcome comes first, because that shard may have leased a task. Any other failure is reported only
    # if no shard could be searched.
    return _preferred(responses, is_unknown, found_nothing, _is_refused)


async def renew(
    run_in: RunIn, operation: op.Renew, task_shards: Mapping[str, str]
) -> IndexedOutcome:
    """Renew each task in its shard. ``task_shards`` maps ids to shards, and omits tasks that cannot be located now.

    A renewal gives a task a new version, which the client must learn. So if any shard has renewed its tasks, the
    outcome is ``Renewed``, even if another shard has refused or is unavailable. The tasks of that other shard, and
    those that were not located, are listed neither as renewed nor as lost: their versions and leases stay as they were.
    """
    targets = operation.targets
    by_shard = defaultdict[str, list[op.Target]](list)
    for target in targets:
        if target.id in task_shards:
            by_shard[task_shards[target.id]].append(target)
    if not by_shard:
        return 0, NotDone("unavailable", "no shard is available")
    responses = await asyncio.gather(
        *[run_in(shard, operation._replace(targets=some)) for shard, some in by_shard.items()]
    )
    for index, outcome in responses:
        if is_unknown(outcome):
            return index, outcome  # the client retries, and the other shards replay their outcomes
    done = [outcome for _, outcome in responses if isinstance(outcome, Renewed)]
    if not done:
        return responses[0]
    # By id, because after a move both shards can replay an earlier attempt.
    renewed = {row.id: row for outcome in done for row in outcome.renewed}
    lost = {row.id: row for outcome in done for row in outcome.lost if row.id not in renewed}
    ids = [target.id for target in targets]
    first_index, _ = responses[0]
    return first_index, Renewed(
        *[tuple(in_order_of(ids, [rows.values()])) for rows in (renewed, lost)]
    )


async def change_settings(
    run_in: RunIn, operation: op.Operation, shards: Iterable[str]
) -> IndexedOutcome:
    """Change settings in all these shards.

    Report one failure, but never ``unavailable`` if a shard may have succeeded.
    """
    responses = await asyncio.gather(*[run_in(shard, operation) for shard in shards])
    index, outcome = _preferred(responses, is_unknown, lambda answer: not isinstance(answer, Done))
    is_partly_applied = any(isinstance(answer, Done) for _, answer in responses)
    if is_partly_applied and isinstance(outcome, NotDone):
        outcome = NotDone(UNKNOWN, f"only some shards have applied the change: {outcome.detail}")
    return index, outcome


async def try_each(run_in: RunIn, operation: op.Operation, shards: Iterable[str]) -> IndexedOutcome:
    """Try the shards in turn with an operation whose tasks were not found.

    The request can be a retry whose first attempt deleted the tasks. One shard then has the stored outcome.
    """
    responses = []
    for shard in shards:
        index, outcome = await run_in(shard, operation)
        if not (_lacks_tasks(outcome) or _is_unavailable(outcome)):
            return index, outcome
        responses.append((index, outcome))
    # Prefer "unavailable" to "the tasks are missing", because the unavailable shard may have them.
    return _preferred(responses, _is_unavailable)


def _preferred(
    responses: Sequence[IndexedOutcome], *tests: Callable[[Outcome], bool]
) -> IndexedOutcome:
    """Return a response that passes the first test, or else the second, and so on; otherwise the first response."""
    return next(
        (response for test in tests for response in responses if test(response[1])), responses[0]
    )


def ends_claim(outcome: Outcome) -> bool:
    """Return whether a shard has returned tasks or replayed an earlier attempt, so that no other is tried."""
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
    if getattr(outcome, "code", "") == "task_not_found":  # the workflow of a post
        return True
    return {part.reason for part in getattr(outcome, "failed", ())} == {MISSING}
