"""Add the running job to every record of Python's ``logging``.

The names of the added attributes have a prefix, to avoid a conflict with ``extra={"job_id": ...}``, which is common in
logging calls. ``logging`` raises an error if a key in ``extra`` is already an attribute of the record.
"""

import logging
from functools import cache
from typing import Any, Final

from raftq.safe_text.printable import printable
from raftq.wire.jobs import FUNCTION_HEADER
from raftq.worker.logs.attempt_logs import attempt_log
from raftq.worker.logs.contexts import running_task

_NO_JOB: Final = {"raftq_job_id": "-", "raftq_function": "-", "raftq_attempt": 0}


@cache  # the record factory must be wrapped only once per process
def add_job_to_log_records() -> None:
    """Add the running job's id, function and attempt to all future log records.

    Outside of a job, these attributes have the values in ``_NO_JOB``.
    """
    create = logging.getLogRecordFactory()

    def create_with_job(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        fields = vars(record)
        fields.update(_NO_JOB)
        if (job_id := attempt_log.get().job_id) and (task := running_task.get()) is not None:
            function = printable(task.headers.get(FUNCTION_HEADER) or task.queue.rpartition("/")[2])
            fields.update(
                raftq_job_id=job_id, raftq_function=function, raftq_attempt=task.attempt + 1
            )
        return record

    logging.setLogRecordFactory(create_with_job)
