"""Keep a job from running before the transaction of a dependency with ``connection=`` has committed.

To the cluster, such a dependency is missing until the commit, and a missing job counts as succeeded. Neither the driver
nor the job history can always tell a rollback from a job that has ended. So a node asks the database.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftq.client.async_client import AsyncClient, calls_of
from raftq.errors import MisuseError, ProtocolError, Unavailable
from raftq.jobs.handles import Job, JobRef, ref_of
from raftq.wire.documents import TransactionReply, TransactionRequest

_PROBLEMS: Final = {
    "open": "has not committed: enqueue its dependents after the commit",
    "rolled_back": "was rolled back, so no job can wait for it",
}


def unconfirmed_dependencies(jobs: Iterable[Job[Any]]) -> list[JobRef]:
    """Return the dependencies of these jobs whose transactions are not known to have committed."""
    return [ref for job in jobs for ref in ref_of(job).dependencies.values() if ref.xid]


async def read_states(client: AsyncClient, refs: Iterable[JobRef]) -> dict[JobRef, str]:
    """Return the state of each job's transaction, with one request for each transaction."""
    by_xid: dict[str, str] = {}
    states = {}
    for ref in refs:
        if xid := ref.xid:
            states[ref] = by_xid[xid] = by_xid.get(xid) or await _read_state(client, ref, xid)
    return states


async def _read_state(client: AsyncClient, ref: JobRef, xid: str) -> str:
    request = TransactionRequest(queue=ref.function.queue, xid=int(xid))
    try:
        return (await calls_of(client).reply("transaction", request, TransactionReply)).state
    except ProtocolError as error:
        if error.code != "not_found":
            raise
        return "committed"  # a node of 0.2 lacks the verb, and a valid call must not fail


def confirm_commits(states: Mapping[JobRef, str]) -> None:
    """Raise an error unless the cluster has all these jobs, or has had them."""
    for ref, state in states.items():
        transaction = f"the transaction of the job {ref.id} of {ref.function.name}"
        if state == "pending":
            raise Unavailable(
                f"the tasks of {transaction} still wait in the database: run raftq check"
            )
        if state != "committed":
            raise MisuseError(f"{transaction} {_PROBLEMS.get(state, 'is unknown to this cluster')}")
        ref.xid = None
