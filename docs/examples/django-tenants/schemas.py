"""Run each of Django's tasks in the django-tenants schema from which it was enqueued.

Import this module in an ``AppConfig.ready()``. The schema belongs to a database connection, and an ``async def`` task
has its own connection, so it needs the second middleware.
"""

from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import task_backends
from django_tenants.utils import schema_context

app = task_backends["default"].app


@app.headers
def save_schema(job):  # at enqueue, and not at the commit
    return {"schema": connection.schema_name}


@app.middleware
def restore_schema(job):
    with schema_context(job.headers["schema"]):
        yield


@app.middleware
async def restore_async_schema(job):
    await sync_to_async(lambda: connection.set_schema(job.headers["schema"]))()
    yield
