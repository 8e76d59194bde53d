"""Handle ``stream`` requests, which return a task's output as events, followed by an event for the task's end.

This is built on the ``logs`` request, which finds the shard, checks the permission and waits for new output. A cursor
is a position in the task's replicated output log, so it is valid on every node.
"""

from raftq.wire.events import TaskEventsRequest
from raftq.wire.streams import StreamEvent, StreamReply, StreamRequest
from raftq.wire.task_logs import LogsRequest
from raftq_cluster.apis.kinds import Call
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal


async def read(call: Call, service: ServiceApi, document: StreamRequest) -> tuple[int, StreamReply]:
    """Read a task's output stream, starting after the request's cursor.

    Return the log index at which the state was read, and a reply with the stream's events.

    Raises:
        Refusal: ``task_not_found`` if the task does not exist, unless ``document.after`` is 0 and recent events show
            that the task has succeeded. ``invalid`` if the cursor ``document.after`` is beyond the end of the stream.
    """
    request = LogsRequest(id=document.id, stream=document.after, wait_ms=document.wait_ms)
    try:
        index, logs = await call(service, "logs", request)
    except Refusal as refusal:
        if refusal.code != "task_not_found" or document.after:
            raise
        # The task may be missing because it has succeeded and was deleted. If its recent events show that, report an
        # empty, finished stream. A job that had written output would have been kept instead of deleted.
        index, recent = await call(service, "task_events", TaskEventsRequest(id=document.id))
        if not recent.events or recent.events[-1].kind != "done" or recent.events[-1].to:
            raise
        return index, StreamReply(events=[StreamEvent("end", 0, state="finished")], cursor=0)
    page = logs.stream
    if document.after > page.end:
        detail = f"the stream ends at {page.end}, so this cursor is of another task, or older than a restore"
        raise Refusal("invalid", detail, field="after", index=index)
    events = [StreamEvent("truncated", page.start)] if document.after < page.start else []
    events += [
        StreamEvent(
            "chunk" if record.type == "output" else record.type,
            cursor,
            record.at,
            record.name,
            record.value,
        )
        for cursor, record in enumerate(page.records, page.position + 1)
    ]
    cursor = page.position + len(page.records)
    if logs.ended_as and cursor == page.end:
        events.append(StreamEvent("end", cursor, state=logs.ended_as))
    return index, StreamReply(events=events, cursor=cursor)
