"""Reserve ids that begin with a queue's name, such as ``/shop/send_mail:welcome-7``, for that queue.

Ids are unique in the whole cluster, and the id of a job with a key can be guessed. Without this rule, a client that may
insert into some other queue could take that id, and so prevent the job from being enqueued.

An id names a queue if it begins with ``/`` and contains a colon. Schedules are an exception: ``QUEUE:schedule`` is not
for that queue, but for a queue ``schedules`` in any folder above it. So ``/shop/send_mail:schedule`` can be inserted
into ``/shop/schedules`` or ``/schedules``. These and ``/shop/send_mail`` all accept ``/shop/send_mail:x:schedule``,
because it can be a job with the key "x:schedule", or the schedule of a queue ``/shop/send_mail:x``.
"""

from collections.abc import Iterator
from typing import Final

_SCHEDULE_QUEUE_SUFFIX: Final = "/schedules"
_SCHEDULE_ID_SUFFIX: Final = ":schedule"


def queues_in(id_: str) -> Iterator[str]:
    """Yield the queue names that an id may begin with. There can be several, because queue names can contain colons."""
    parts = id_.split(":") if id_[:1] == "/" else []
    for end in range(1, len(parts)):
        yield ":".join(parts[:end])


def can_use_id(queue: str, id_: str) -> bool:
    """Return whether a task with this id can be inserted into a queue."""
    if id_[:1] != "/" or ":" not in id_:
        return True
    if id_.startswith(f"{queue}:") and id_ != queue + _SCHEDULE_ID_SUFFIX:
        return True
    is_schedule = id_.endswith(_SCHEDULE_ID_SUFFIX) and queue.endswith(_SCHEDULE_QUEUE_SUFFIX)
    return is_schedule and id_.startswith(queue.removesuffix(_SCHEDULE_QUEUE_SUFFIX) + "/")
