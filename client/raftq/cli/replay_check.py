"""Find the unfinished jobs that new code could not continue, for ``raftq check --against``.

The finished steps of each job are replayed with the new code. See ``jobs/replay``.
"""

from itertools import chain
from typing import Any, NamedTuple

from raftq import Client
from raftq.cli.invocation import Invocation
from raftq.cli.job_search import functions_under, pages_of
from raftq.cli.user_code import load_apps, use_nodes_of
from raftq.jobs.functions import JobFunction
from raftq.jobs.replay import why_cannot_continue


class QueueReplay(NamedTuple):
    """The result for the jobs of one function."""

    queue: str
    jobs: int  # how many were checked
    stopped: dict[str, str]  # why a job could not continue, by its id


def replay_jobs(invocation: Invocation, modules: tuple[str, ...]) -> list[QueueReplay]:
    """Import the apps in ``modules``, and replay all their unfinished jobs."""
    invocation.export_to_environment()  # the replayed code may call other apps, which need the same nodes
    apps = load_apps(modules)
    client_of_apps = use_nodes_of(apps, invocation)  # may set the URL instead
    with client_of_apps or invocation.client() as client:
        for app in apps:
            app.follow(client)
        functions = {queue: function for app in apps for queue, function in app.functions.items()}
        # Ask the cluster, because it may have jobs of functions that the new code lacks.
        queues = {queue for app in apps for queue in functions_under(client, app.path)}
        return [_replay_queue(client, queue, functions.get(queue)) for queue in sorted(queues)]


def _replay_queue(
    client: Client, queue: str, function: JobFunction[Any, Any] | None
) -> QueueReplay:
    jobs = 0
    stopped = {}
    for task in chain.from_iterable(pages_of(client, queue, state=None, omit_values=False)):
        jobs += 1
        if function is None:
            stopped[task.id] = "the code has no such function"
        elif why := why_cannot_continue(function, task):
            stopped[task.id] = why
    return QueueReplay(queue, jobs, stopped)
