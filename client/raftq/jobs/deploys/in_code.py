"""Declare the schedules of ``@app.job`` and ``@app.workflow``. The nodes run them and keep their state.

A schedule that is removed from the code is deleted in one of two ways:

- If its function still exists, the worker deletes the schedule, unless an operator has paused the schedule.
- If its function was removed too, no worker declares the schedule any more, and the nodes delete it after a week.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from msgspec import UNSET

from raftq.client.async_client import AsyncClient, calls_of
from raftq.errors import PermissionDenied, TooLarge
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.model.values import encode_json
from raftq.wire.schedule_documents import IN_CODE, ScheduleReply, SetScheduleRequest
from raftq.wire.schedules import Schedule


def request_for(function: JobDefinition, times: Schedule, **fields: Any) -> SetScheduleRequest:
    """Return the request that sets a function's schedule. ``fields`` are added to it, unless they are None."""
    fields |= {"start": times.start_ms, "end": times.end_ms}
    return SetScheduleRequest(
        queue=function.queue,
        schedule=times.text,
        timezone=times.timezone,
        jitter_ms=times.jitter_ms,
        overlap=times.overlap,
        **{name: value for name, value in fields.items() if value is not None},
    )


def schedule_in_code(function: JobDefinition) -> SetScheduleRequest | None:
    """Return the schedule that the code defines for a function, or None."""
    config = spec_of(function).config
    if config.schedule is None:
        return None
    request = request_for(function, config.schedule, key=IN_CODE, expires_ms=config.expires_ms)
    if config.is_external:  # the program that runs the job may have other defaults
        arguments = spec_of(function).arguments
        defaults, metas = arguments.additions({}, arguments.types)
        request.arguments = encode_json(defaults) if defaults else UNSET
        request.meta = encode_json(metas) if metas else UNSET
    return request


async def send(request: SetScheduleRequest, client: AsyncClient) -> ScheduleReply:
    """Send the request that sets a schedule. The node writes nothing if the schedule is unchanged."""
    request.claimant = client.claimant
    key = request.idempotency_key
    return await calls_of(client).change("set_schedule", request, ScheduleReply, key)


async def declare_schedules(client: AsyncClient, functions: Collection[JobDefinition]) -> None:
    """Store the schedules that the code defines. Raise ``PermissionDenied`` if the token may not set schedules."""
    for request in filter(None, map(schedule_in_code, functions)):
        await send(request, client)


async def delete_removed_schedules(
    client: AsyncClient, functions: Collection[JobDefinition]
) -> None:
    """Delete the stored schedule of each function whose decorator no longer has ``schedule=``.

    Keep paused schedules. Skip an app if the client's token may not list its schedules.
    """
    without = {
        function.queue: function.app.path
        for function in functions
        if spec_of(function).config.schedule is None
    }
    for path in dict.fromkeys(without.values()):
        with suppress(PermissionDenied, TooLarge):
            for stored in await client.schedules.list(path or "/", key=IN_CODE):
                if stored.queue in without and not stored.paused:
                    await client.schedules.delete(stored.queue)
