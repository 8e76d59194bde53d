"""``raftq cluster wait``: wait until all nodes have caught up, or until the cluster can lose a certain node.

Use it between the steps of an upgrade, and before an orchestrator such as Kubernetes stops a node.
"""

import time
from typing import TYPE_CHECKING, Final

import click

from raftq.cli.commands import Verb
from raftq.cli.error_messages import OK, UNAVAILABLE
from raftq.cli.invocation import Invocation, connection_options
from raftq.cli.option_types import DURATION

if TYPE_CHECKING:
    from raftq.wire.membership import ClusterReply

POLL_S: Final = 0.2


@click.command(
    "wait", cls=Verb, examples=("raftq cluster wait --for 10m", "raftq cluster wait --without n1")
)
@click.option(
    "--for",
    "timeout_s",
    type=DURATION,
    default="5m",
    show_default=True,
    help="Give up after this time.",
)
@click.option(
    "--without",
    "leaving",
    default="",
    metavar="NODE",
    help="Only wait until the other nodes can go on without NODE.",
)
@connection_options
@click.pass_obj
def wait(invocation: Invocation, timeout_s: float, leaving: str) -> int:
    """Wait until there is a leader and all nodes are up to date.

    With --without, the command ends at once if NODE does not answer, or is no longer a member.
    The exit code is 5 if this takes longer than --for. The message names the nodes that are
    missing.
    """
    from raftq.errors import RaftqError

    began_s = time.monotonic()
    deadline_s = began_s + timeout_s
    target_index = 0  # the highest log index in the first answer; later entries are not waited for
    with invocation.client(long_running=True) as client:
        while True:
            try:
                cluster = client.cluster()
            except RaftqError as error:
                if not error.retryable:
                    raise
                if leaving:
                    invocation.say(f"{leaving} does not answer, so nothing waits for it")
                    return OK
                missing = [str(error)]
            else:
                target_index = target_index or max(member.applied for member in cluster.members)
                waited_s = time.monotonic() - began_s
                missing = _unmet_conditions(cluster, target_index, waited_s, leaving)
                if leaving and _can_stop(cluster, leaving, behind=len(missing)):
                    invocation.say(f"the other nodes can go on without {leaving}")
                    return OK
                if not missing:
                    invocation.say("all nodes have caught up")
                    return OK
            if time.monotonic() >= deadline_s:
                invocation.say("; ".join(missing))
                return UNAVAILABLE
            time.sleep(POLL_S)


def _can_stop(cluster: "ClusterReply", leaving: str, behind: int) -> bool:
    """Return whether ``leaving`` can stop although ``behind`` other nodes are not up to date.

    With one or two voters, the remaining nodes can never be a majority, so there is nothing to wait for.
    """
    voters = [member.id for member in cluster.members if member.role != "learner"]
    if leaving not in voters or len(voters) < 3:
        return True
    staying = len(voters) - 1 - behind
    return bool(cluster.leader) and staying > len(voters) / 2


def _unmet_conditions(
    cluster: "ClusterReply", target_index: int, waited_s: float, leaving: str
) -> list[str]:
    """Return what the command still waits for, as one sentence for each node.

    A node counts only if it has been in contact since the command began, because it may have stopped just before.
    """
    missing = [] if cluster.leader else ["there is no leader"]
    for member in cluster.members:
        if member.id == leaving:
            continue
        if member.role == "lost":
            missing.append(f"{member.id} is lost")
        elif not 0 <= member.last_contact_ms <= waited_s * 1_000:
            missing.append(f"{member.id} has not been heard from yet")
        elif member.applied < target_index:
            missing.append(f"{member.id} is {target_index - member.applied} log entries behind")
    return missing
