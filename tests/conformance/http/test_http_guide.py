"""The examples in ``docs/http.md`` run."""

import re
import shlex
from pathlib import Path

import pytest
from tests.support.in_process.http_node import Header, serving

from raftq.wire.formats import MAX_NESTING
from raftq_cluster.servers.http import limits as http_limits

DOCS = Path(__file__).resolve().parents[3] / "docs"
GUIDE = (DOCS / "http.md").read_text("utf-8")
FOR_TASKQ = (DOCS / "predecessors.md").read_text("utf-8")
OPTIONS = {"-X": "method", "-H": "header", "-d": "body", "--data-binary": "body"}


def commands(page: str) -> list[str]:
    """Return every curl command of a page."""
    blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    parts = [part for block in blocks for part in re.split(r"(?m)^(?=curl )", block)]
    return [part for part in parts if part.startswith("curl ")]


def read_command(command: str, task: str) -> tuple[str, str, list[Header], bytes]:
    """Read a curl command: method, target, headers and body."""
    method, target, headers, body = "GET", "", list[Header](), b""
    words = iter([word.replace("$task", task) for word in shlex.split(command)[1:]])
    for word in words:
        kind = OPTIONS.get(word)
        if kind is None:
            target = word.removeprefix("localhost:7677")
        elif kind == "method":
            method = next(words)
        elif kind == "header":
            name, _, value = next(words).partition(": ")
            headers.append((name, value))
        else:
            body = next(words).encode()
    return method, target, headers, body


def test_http_guide_states_actual_timeouts_and_limits() -> None:
    timeouts = http_limits.Timeouts()
    text = " ".join(GUIDE.split())
    assert f"within {timeouts.head_s:g} seconds and its body within {timeouts.body_s:g}" in text
    assert f"closed after {timeouts.idle_s:g}" in text
    assert f"at most {MAX_NESTING} levels" in text


@pytest.mark.asyncio
async def test_http_guide_examples_work_twice() -> None:
    found = re.search(r"task=\$\(grep -o '(.+)' answer\)", GUIDE)
    assert found
    async with serving() as node, node.peer() as peer:
        answers, task = [], ""
        for command in [*commands(GUIDE) * 2, *commands(FOR_TASKQ)]:
            request, _, is_kept = command.partition(" | tee answer")
            method, target, headers, body = read_command(request, task)
            answers.append(await peer.ask(method, target, *headers, body=body))
            if is_kept:
                (task,) = re.findall(found[1], answers[-1].body.decode())
    assert len(answers) >= 30
    assert {answer.status for answer in answers} == {200}
    assert [answer.body for answer in answers[-3:]] == [
        b"task 1 enqueued\n",
        b'{"id":1,"queue":"q1","body":"VEFTS1FCT0RZ"}\n',
        b"task 1 acknowledged\n",
    ]
