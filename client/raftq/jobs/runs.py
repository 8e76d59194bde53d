"""The stages of one run of a job, before and after its function. :mod:`raftq.jobs.handler` puts them in order.

1. ``early_commit`` ends the run at once if the job has expired, or its header is invalid.
2. ``decode_arguments`` decodes the arguments.
3. The function runs.
4. ``set_result`` encodes the result. If that sets ``is_large``, ``check_result_size`` asks the node about its limit.
5. ``final_commit`` returns the modification that the worker sends to finish the job.
"""

import logging
import sys
from collections.abc import AsyncGenerator, Coroutine, Generator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from msgspec import UNSET

from raftq.client.async_client import AsyncClient, calls_of
from raftq.errors import InvalidRequest, TooLarge
from raftq.jobs import job_state, results, transactions
from raftq.jobs.current import CurrentJob
from raftq.jobs.definition import spec_of
from raftq.jobs.dependencies import Results, is_job, referred_job
from raftq.jobs.functions import JobFunction
from raftq.jobs.handles import JobRef
from raftq.jobs.history import result_for_history
from raftq.jobs.incompatible import incompatible_error, refuse_workflow
from raftq.jobs.run_state import RunState
from raftq.jobs.serialization.codec import InvalidValue
from raftq.jobs.serialization.json_types import decode_custom
from raftq.jobs.serialization.records import SCALARS
from raftq.jobs.topics.messages import completed
from raftq.model.tasks import Change, Modification, Task
from raftq.model.values import check_size, encode_json
from raftq.wire.job_header import InvalidHeader, decode_header
from raftq.wire.journal.entries import MAX_PAYLOAD_BYTES
from raftq.worker.calls.handlers import Context, channel_of
from raftq.worker.exceptions import Reject
from raftq.worker.outages import through_outages
from raftq.worker.outcomes.completions import Completion, done_with

_log = logging.getLogger("raftq.worker")

# Other awaitables can be complete values, as the rows of some ORMs are.
_LAZY_TYPES: Final = (Coroutine, Generator, AsyncGenerator)


class Run:
    """One run of a job, from the claim of its task to the commit."""

    def __init__(self, function: JobFunction[..., Any], task: Task, context: Context) -> None:
        self._function = function
        # The task as the claim returned it, so ``task.modified`` is the time of the claim.
        self._task = task
        self._context = context
        self._header = decode_header(task.job_header)
        self._is_kept = job_state.is_kept(task, spec_of(function).config.keep_ms)
        # Empty until ``_objects`` creates the run's state and ``CurrentJob`` on first use.
        self._created: list[tuple[RunState, CurrentJob]] = []
        # The function's encoded return value, which is sent when the job finishes. UNSET if there is nothing to send.
        self._result: object = UNSET
        self.parent_ids = self._header.jobs
        """The ids of the parents: the jobs that were passed as arguments, as in ``b.enqueue(a.enqueue())``."""
        self._result_bytes = 0

    @property
    def is_large(self) -> bool:
        """Whether the result is so large that a node may refuse it."""
        return self._result_bytes > MAX_PAYLOAD_BYTES

    def current_job(self) -> CurrentJob:
        """Return the object that ``raftq.current_job()`` gives."""
        return self._objects()[1]

    def state(self) -> RunState:
        """Return the changes that the running function has made to its job through ``raftq.current_job()``."""
        return self._objects()[0]

    def current_jobs(self) -> list[CurrentJob]:
        return [self.current_job()]

    def states(self) -> list[RunState]:
        return [self.state()]

    def _objects(self) -> tuple[RunState, CurrentJob]:
        """Return the run's state and ``CurrentJob``. They are created on demand, because few functions need them.

        Threads that the function has started can call this too. If two threads create the objects at once, both append
        a pair to ``_created`` and then use the first pair, so no lock is needed.
        """
        if not self._created:
            state = RunState(self._function, self._task, self._context)
            self._created.append((state, CurrentJob(state)))
        return self._created[0]

    def early_commit(self) -> Modification | None:
        """Return a commit that cancels the job if it has expired while waiting for compatible code; otherwise None.

        Normally the cluster enforces the option ``expires``. But a worker that cannot decode a job's arguments puts the
        job back into its queue, which restarts the cluster's expiry timer. So the worker must expire such a job itself.

        Raises:
            Reject: the task's ``job_header`` is invalid.
        """
        if isinstance(self._header, InvalidHeader):
            raise Reject(self._header.reason)
        function = self._function
        task = self._task
        if task.claims > 1 or not 0 < task.expires_ms <= job_state.incompatible_ms(task):
            return None
        _log.warning(
            "%s: no worker started the job %s in time; it is cancelled", function.queue, task.id
        )
        return Modification(changes=[job_state.cancellation(task, job_state.EXPIRED, "expired")])

    def decode_arguments(self, parents: Results) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments. ``parents`` has the results of the jobs passed as arguments.

        If the arguments do not match this worker's code, raise an error that makes the job wait for another worker
        (:mod:`raftq.jobs.incompatible`). If a validator refuses an argument, raise ``Reject``, because waiting would
        not help.
        """
        function = self._function
        try:
            refuse_workflow(function, self._task)
            if self._is_kept or self._task.parent:
                spec_of(function).arguments.check_result()
            task, header = self._task, self._header
            if header.topic:
                task = completed(function, task)
                header = decode_header(task.job_header)
            arguments = spec_of(function).arguments.decode(
                task.value, partial(self._decode, parents), header, text=task.value_json
            )
        except InvalidValue as error:
            raise Reject(f"an argument is invalid: {error}") from error
        except TypeError as error:
            raise incompatible_error(self.state(), function, error) from error
        # If an earlier worker could not decode the arguments, it has set ``incompatible_since``. This worker could, so
        # store the header without that field.
        if self._header.incompatible_since is not None:
            channel_of(self._context).change_contents(job_header=job_state.base_header(self._task))
        return arguments

    def _decode(self, parents: Results, type_: Any, value: Any) -> Any:
        """Decode an argument of a type that msgspec does not know."""
        if is_job(type_):
            return referred_job(self._function, value, type_, parents)
        return decode_custom(type_, value)

    def set_result(self, result: object) -> None:
        """Check and encode the function's result.

        This is called inside the middleware chain, so that middlewares see the exception if the result is invalid.

        Raises:
            Reject: the result is invalid. A retry would repeat the work, and fail in the same way.
        """
        if type(result) not in SCALARS and isinstance(result, _LAZY_TYPES):
            if isinstance(result, Coroutine):
                result.close()  # or Python adds a warning
            raise Reject(
                f"the function returned a {type(result).__name__}, and nothing runs that:"
                " a job has to await a coroutine, and return a list instead of yielding"
            )
        if not self._is_kept and not self._task.parent:
            if result is not None and spec_of(self._function).config.history_ms != 0:
                self._result = result_for_history(result)
            return
        try:
            fields = results.encode(spec_of(self._function).arguments, result)
        except Exception as error:  # encoding runs the code of the result's class
            raise Reject(f"the function has run, but {error}") from error
        if not self._is_kept:
            self._result = results.of_deleted_child(self._task, fields)
            return
        try:
            text = encode_json(results.of_success(self._task, fields), sys.maxsize)
            self._result = text
            self._result_bytes = len(text)
        except InvalidRequest as error:  # for example, the result contains infinity
            raise Reject(f"the function has run, but {error}") from error

    async def check_result_size(self, client: AsyncClient) -> None:
        """Raise ``Reject`` if the result exceeds the node's size limit.

        The handler calls this before the commit, so that middlewares can still see the error.
        """
        calls = calls_of(client)
        limits = await calls.learn_limits()
        try:
            check_size(self._result_bytes, min(limits.value_bytes, calls.max_value_bytes))
        except TooLarge as error:
            raise Reject(f"the function has run, but its result is too large: {error}") from error

    def unconfirmed_dependencies(self) -> list[JobRef]:
        """Return the jobs with ``connection=`` that follow-ups wait for, unless they are known to have committed."""
        return (
            transactions.unconfirmed_dependencies(self.state().follow_ups())
            if self._created
            else []
        )

    async def check_dependencies(self, client: AsyncClient) -> None:
        """Raise ``MisuseError`` if a follow-up waits for a job whose transaction has not committed.

        The handler calls this after the middlewares, because one of them may commit that transaction.
        """
        read = partial(transactions.read_states, client, self.unconfirmed_dependencies())
        transactions.confirm_commits(await through_outages(client, read))

    def final_commit(self) -> Modification | Completion | None:
        """Return the commit of a successful run. None tells the worker just to delete the task.

        A job without the option ``keep`` may still send its result, for its parent workflow or for the job history.
        Such a job's task is deleted, not marked as complete. The reason is that a result sent only for the history may
        be truncated. If the cluster kept the completed task, clients would mistake that result for the real one.
        """
        ending = None
        if self._is_kept:
            ending = Modification(changes=[self._completion()])
            if not self._created:  # the worker would copy a bare ``Modification``
                return Completion(kind="done", modification=ending)
        elif self._result is not UNSET:
            if not self._created:
                return done_with(self._result)
            ending = Modification(deletes=[self._task.delete(result=self._result)])
        return self.state().final_commit(ending) if self._created else None

    def _completion(self) -> Change:
        keep_ms = spec_of(self._function).config.keep_ms
        change = job_state.completion(self._task, self._result, keep_ms)
        has_new_fields = self._created and self.state().new_fields
        return replace(change, job_header=self.state().new_header()) if has_new_fields else change
