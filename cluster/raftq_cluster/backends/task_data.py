"""Give the value of a task as clients see it. That can take parsing JSON, which the core does not do."""

from raftq.wire.job_header import with_header_text
from raftq_cluster.core.field_types import job_header_of
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.stored_value import Stored, UnloadedValueError


def task_data(row: TaskRow) -> bytes:
    """Return a value with its ``job_header``. Raises ``UnloadedValueError`` if the backend has not loaded both."""
    header = job_header_of(row.optional) if row.optional else b""
    if isinstance(header, Stored):
        raise UnloadedValueError(f"the header of job {row.id!a} is on disk")
    return with_header_text(row.data, header) if header else row.data
