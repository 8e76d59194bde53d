"""Send a cancellation or a requeue to the node, page by page, and report what has happened to the tasks."""

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

from raftq.cli.reports import report_count
from raftq.client.async_client import send_action
from raftq.client.sync_client import bridge_of
from raftq.wire.jobs import MAX_IDS, ActionResult, CancelRequest, RequeueRequest
from raftq.wire.printable import printable

if TYPE_CHECKING:
    from raftq import Client
    from raftq.cli.invocation import Invocation

MAX_DETAILS: Final = 10  # tasks about which a command explains something


class Tally:
    """The results of one command. A filter can select millions of tasks, so only some results are kept."""

    def __init__(self) -> None:
        self.outcomes = Counter[str]()
        self.needs_fork = 0
        self.before = 0
        """With a filter, the time at which the tasks were selected."""
        self._details: list[str] = []
        self._omitted = 0

    def run(
        self, invocation: "Invocation", client: "Client", request: CancelRequest | RequeueRequest
    ) -> None:
        """Send the request and report its results, also those from before an error or an interruption."""
        action = "cancelled" if isinstance(request, CancelRequest) else "requeued"
        try:
            self.send(client, request)
        except BaseException:
            if self.outcomes:
                self._report(invocation, action)
            raise
        self._report(invocation, action)

    def send(self, client: "Client", request: CancelRequest | RequeueRequest) -> None:
        """Send the request, in as many parts as it needs, and count the results."""
        ids, cursor = request.ids, ""
        while True:
            request.ids, ids, request.cursor = ids[:MAX_IDS], ids[MAX_IDS:], cursor
            reply = bridge_of(client).call(partial(send_action, request=request))
            self.before, cursor = reply.before or 0, reply.next or ""
            for result in reply.results:
                self._add(result, is_named=bool(request.ids))
            if not (ids or cursor):
                return

    def _add(self, result: ActionResult, *, is_named: bool) -> None:
        self.outcomes[result.outcome] += 1
        self.needs_fork += result.needs_fork
        if not result.detail or not (is_named or result.outcome == "refused"):
            return
        if len(self._details) < MAX_DETAILS:
            self._details.append(result.detail)
        else:
            self._omitted += 1

    def _report(self, invocation: "Invocation", action: str) -> None:
        for detail in self._details:
            invocation.say(printable(detail))
        if self._omitted:
            invocation.say(f"and so on for {self._omitted} more")
        count, requested = (
            self.outcomes[action] + self.outcomes["deleted"],
            self.outcomes["cancel_requested"],
        )
        if count or not requested:
            report_count(invocation, count, action)
        if requested:
            subject = "1 workflow" if requested == 1 else f"{requested} workflows"
            invocation.say_done(f"cancellation of {subject}", "requested")
