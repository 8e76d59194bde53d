"""Add the job id to each log line."""

import logging
from collections.abc import Iterator
from contextvars import ContextVar

import raftq

app = raftq.App("/shop")
job_id = ContextVar("job_id", default="-")


@app.middleware
def set_job_id(job: raftq.CurrentJob) -> Iterator[None]:
    job_id.set(job.id)  # the job and all that it calls can read it
    yield


def add_job_id(record: logging.LogRecord) -> bool:
    record.job_id = job_id.get()
    return True


handler = logging.StreamHandler()
handler.addFilter(add_job_id)
logging.basicConfig(level="INFO", format="%(asctime)s %(job_id)s %(message)s", handlers=[handler])
