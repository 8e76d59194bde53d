"""Find the unfinished jobs that new code could not continue, for ``raftq check --against``.

A job that waits during a deploy is resumed by the new code, with the results of the steps that the old code has stored.
That fails if, for example, the function is gone. This module reads the unfinished jobs of some apps from the cluster,
and lets ``jobs/replay`` try the new code on each of them.
"""

from itertools import chain
from typing import Any, NamedTuple

from raftq import Client
from raftq.app import adopt_client
from raftq.cli.invocation import Invocation
from raftq.cli.job_search import functions_under, pages_of
from raftq.cli.user_code import client_for_apps, load_apps
from raftq.jobs.functions import JobFunction
from raftq.jobs.workflows.replay import replay_mismatch


class QueueReplay(NamedTuple):
    """The result for the jobs of one function."""

    queue: str
    jobs: int  # how many were checked
    cannot_continue: dict[str, str]  # the reason, by the id of the job


def replay_jobs(invocation: Invocation, modules: tuple[str, ...]) -> list[QueueReplay]:
    """Import the apps in ``modules``, and replay all their unfinished jobs."""
    invocation.export_to_environment()  # so that clients which the user's code opens get the command's options
    apps = load_apps(modules)
    with client_for_apps(apps, invocation) as client:
        for app in apps:
            # As in a worker, an app that names no nodes uses this client.
            adopt_client(app, client)
        functions = {queue: function for app in apps for queue, function in app.functions.items()}
        # Ask the cluster, because it may have jobs of functions that the new code lacks. A nested app, such
        # as /shop/admin, counts as a part of /shop, so ``modules`` must include it.
        queues = {queue for app in apps for queue in functions_under(client, app.path)}
        return [_replay_queue(client, queue, functions.get(queue)) for queue in sorted(queues)]


def _replay_queue(
    client: Client, queue: str, function: JobFunction[Any, Any] | None
) -> QueueReplay:
    """Replay the jobs in a queue. ``function`` is None if the new code has no function for this queue."""
    jobs = 0
    cannot_continue = {}
    for task in chain.from_iterable(pages_of(client, queue, state=None, omit_values=False)):
        jobs += 1
        if function is None:
            cannot_continue[task.id] = "the code has no such function"
        elif why := replay_mismatch(function, task):
            cannot_continue[task.id] = why
    return QueueReplay(queue, jobs, cannot_continue)
