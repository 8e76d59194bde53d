"""Complete a subscriber's copy of a message by the declaration of its topic. No I/O.

Python sends a topic's defaults, and marks the values that need a type hint. Other programs, and older releases, do
neither. If the subscriber's code has the topic's declaration, it makes up for both.

A workflow does this once, before it stores its arguments in its journal. So editing a default changes no replay.
"""

import sys

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from raftq.jobs.definition import JobDefinition, spec_of
from raftq.model.tasks import Task
from raftq.model.values import encode_json
from raftq.wire.job_header import META, decode_header
from raftq.wire.names import is_topic


def completed(function: JobDefinition, task: Task) -> Task:
    """Return a task with the arguments that ``function`` is to decode. Any task but a message's copy is unchanged."""
    header, spec = decode_header(task.job_header), spec_of(function)
    topic = spec.topics.get(header.topic) or function.app.functions.get(header.topic)
    if topic is None or not (is_topic(topic.queue) and isinstance(task.value, dict)):
        return task
    metas = header.meta or {}
    names = {name for name in spec.arguments.types if "default" not in metas.get(name, {})}
    defaults, added = spec_of(topic).arguments.additions(task.value, names)
    if not (defaults or added):
        return task
    text = task.value_json
    if defaults:
        # Keep the text of the other fields, because a float may lack digits that a ``Decimal`` needs.
        fields = msgspec.json.decode(text or b"{}", type=dict[str, Raw])
        text = encode_json(fields | defaults, sys.maxsize)
    metas = metas | {name: meta | metas.get(name, {}) for name, meta in added.items()}
    header_text = encode_json({**task.job_header, META: metas}, sys.maxsize)
    return replace(task, value_json=text, job_header_json=header_text)
