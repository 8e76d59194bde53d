"""The methods of :class:`raftq.AsyncClient` that list long queues page by page."""

from typing import Final

from raftq.calls import Calls
from raftq.errors import TooLarge
from raftq.tasks import TaskPage
from raftq.wire.documents import TasksRequest, TaskState

FIRST: Final = "0"  # the cursor of the first page
PAGE_TASKS: Final = 1_000  # the default page size


class PageCalls:
    """Lists queues that have more tasks than fit into one answer."""

    _calls: Calls

    async def page(
        self,
        queue: str = "",
        cursor: str = FIRST,
        *,
        after: str = "",
        state: TaskState = "",
        limit: int = PAGE_TASKS,
        omit_values: bool = False,
    ) -> TaskPage:
        """Return up to ``limit`` tasks of a queue, and in ``next`` the cursor for the next page.

        To list the whole queue, call this again with ``next`` as ``cursor``, until ``next`` is
        empty. A page can have fewer tasks, or none, without being the last one. A task that stays
        in the queue is on one of the pages, even if it is claimed or changed meanwhile.

        ``state`` and ``omit_values`` are as in :meth:`tasks`. ``after`` is not a cursor but the id of a task: it
        selects the tasks that wait for that task to end. You can then leave out ``queue`` to search all queues.
        """
        while True:
            request = TasksRequest(
                queue=queue,
                state=state,
                limit=limit,
                omit_values=omit_values,
                cursor=cursor,
                after=after,
            )
            try:
                return await self._calls.reply("tasks", request, TaskPage)
            except TooLarge:  # the values do not fit into one answer, so ask for fewer tasks
                if limit == 1:
                    raise
                limit //= 2
