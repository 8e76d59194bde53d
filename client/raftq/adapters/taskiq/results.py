"""A Taskiq result backend: stores results and progress until they expire."""

from typing import Any, TypeVar

from taskiq import AsyncResultBackend, TaskiqResult
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.exceptions import ResultGetError

from raftq.adapters.expiring_docs import ExpiringDocs
from raftq.adapters.names import doc_id
from raftq.adapters.stored_exceptions import without_unknown_classes
from raftq.adapters.taskiq.connected import Connected
from raftq.wire.durations import Duration, duration_ms
from raftq.wire.names import MAX_LEASE_MS
from raftq.worker.outages import retry_until_resolved

R = TypeVar("R")


class RaftqResultBackend(Connected, AsyncResultBackend[R]):
    """Stores results in a cluster.

    Args:
        url: the nodes; by default ``RAFTQ_URL``, or a node on this machine.
        path: the results are docs under ``PATH/raftq-results``.
        keep: how long a result is kept, 7 days at most; 0 means forever.
    """

    def __init__(
        self, url: str | None = None, path: str = "/taskiq", *, keep: Duration = "1d"
    ) -> None:
        if duration_ms(keep) > MAX_LEASE_MS:
            raise ValueError("results are kept for 7 days at most, or forever with keep=0")
        super().__init__(url)
        self._docs = ExpiringDocs(f"{path}/raftq-results", duration_ms(keep))

    async def set_result(self, task_id: str, result: TaskiqResult[R]) -> None:
        """Store a result, retrying until a node responds, because Taskiq deletes the task even if this call fails.

        If the result cannot be stored, raise, but first store an error, so that the task's caller
        does not wait forever.
        """
        try:
            await self._write(task_id, result)
        except ValueError as error:  # the result is too large, or is not JSON
            result = TaskiqResult(
                is_err=True,
                return_value=None,  # type: ignore[arg-type] # as Taskiq does it
                execution_time=result.execution_time,
                error=ValueError(f"the task has run, but its result cannot be stored: {error}"),
            )
            await self._write(task_id, result)
            raise

    async def _write(self, task_id: str, result: TaskiqResult[R]) -> None:
        client = self._require_client()
        value = result.model_dump(mode="json")
        await retry_until_resolved(
            client.clock,
            f"the result of {task_id}",
            lambda _key: self._docs.write(client, doc_id(task_id), lambda _old: value),
        )

    async def is_result_ready(self, task_id: str) -> bool:
        """Return whether a task has a result."""
        return await self._read(doc_id(task_id)) is not None

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[R]:
        """Return the result of a task.

        Raises:
            ResultGetError: the task has no result, or the result has expired.
        """
        value = await self._read(doc_id(task_id))
        if value is None:
            raise ResultGetError
        if isinstance(value, dict) and "error" in value:
            value = value | {"error": without_unknown_classes(value["error"])}
        result: TaskiqResult[R] = TaskiqResult.model_validate(value)
        if not with_logs:
            result.log = None
        return result

    async def set_progress(self, task_id: str, progress: TaskProgress[Any]) -> None:
        """Store the progress of a task."""
        value = progress.model_dump(mode="json")
        client = self._require_client()
        await self._docs.write(client, _progress_id(task_id), lambda _old: value)

    async def get_progress(self, task_id: str) -> TaskProgress[Any] | None:
        """Return the progress of a task, or None if it has not reported any."""
        value = await self._read(_progress_id(task_id))
        return None if value is None else TaskProgress.model_validate(value)

    async def _read(self, id_: str) -> Any:
        return (await self._docs.read(self._require_client(), [id_])).get(id_)


def _progress_id(task_id: str) -> str:
    return doc_id(task_id, "progress")
