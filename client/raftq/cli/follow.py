"""Print the output of a job or workflow as it is emitted, for ``raftq get --follow``."""

from raftq import Client, StreamEvent
from raftq.cli.invocation import Invocation
from raftq.cli.printing.terminal import echo
from raftq.cli.printing.value_output import json_text
from raftq.client.sync_client import bridge_of
from raftq.jobs.streams import StreamReader
from raftq.model.streams import value_json_of

_NOTES = {
    "retry": "{} runs again; disregard its earlier output",
    "discard": "the result of {} is not used; disregard its output",
    "truncated": "earlier output is no longer kept",
}


def follow(invocation: Invocation, client: Client, id_: str) -> bool:
    """Print until the run is over, and return whether it has finished. Scripts get each event as a line of JSON."""
    reader, is_in_line = StreamReader(id_, 0), False
    steps_with_output = set[str]()
    while True:
        for event in bridge_of(client).run(reader.read):
            if event.type == "chunk":
                steps_with_output.add(event.step)
            elif event.type in {"retry", "discard"} and invocation.printer.is_table:
                if event.step not in steps_with_output:
                    continue
                steps_with_output.remove(event.step)
            if not invocation.printer.is_table:
                echo(json_text(_document(event)))
            elif text := _text(event, is_in_line=is_in_line):
                echo(text, end="", keep="\n\t")
                is_in_line = not text.endswith("\n")
            if note := invocation.printer.is_table and _note(event, id_):
                invocation.say(note)
            if event.type == "end":
                return event.state == "finished"


def _document(event: StreamEvent) -> object:
    fields = {name: getattr(event, name) for name in ("type", "cursor", "at", "step", "state")}
    document = {name: value for name, value in fields.items() if value or name == "cursor"}
    return document | ({"value": value_json_of(event)} if event.type == "chunk" else {})


def _text(event: StreamEvent, *, is_in_line: bool) -> str:
    """Strings are joined, because they are often the tokens of one text. Any other value gets a line."""
    if isinstance(event.value, str):
        return event.value
    line = f"{json_text(value_json_of(event))}\n" if event.type == "chunk" else ""
    return "\n" * is_in_line + line


def _note(event: StreamEvent, id_: str) -> str:
    who = f"step {event.step}" if event.step else "the job"
    if event.type in _NOTES:
        return f"raftq: {_NOTES[event.type].format(who)}"
    return "" if event.state in {"", "finished"} else f"raftq: {id_} has ended as {event.state}"
