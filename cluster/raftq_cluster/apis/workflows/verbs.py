"""The verbs of ``client.workflows``."""

from functools import partial

from raftq_cluster.apis.kinds import AsyncVerb, Call, OperationVerb, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.apis.workflows import actions as workflow_actions
from raftq_cluster.apis.workflows import signals
from raftq_cluster.service.checks.times import with_checked_times


def workflow_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    return (
        OperationVerb(
            "start_workflow",
            with_checked_times(workflow_actions.start_of),
            workflow_actions.render_start,
        ),
        OperationVerb(
            "signal_workflow",
            workflow_actions.signal_of,
            workflow_actions.render_signal,
            partial(signals.send_and_wait, call),
        ),
        AsyncVerb("fork_workflow", partial(workflow_actions.fork, call), LOCAL),
    )
