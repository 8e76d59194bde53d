"""Events pass through a proxy immediately, even if it buffers responses by default."""

from pathlib import Path
from urllib.request import Request, urlopen

from tests.support.processes.node import NodeProcess
from tests.support.processes.proxies import Proxy

from raftq import Client

WAIT_S = 60.0  # a loaded machine


def test_event_stream_is_not_buffered_by_nginx(tmp_path: Path) -> None:
    with (
        NodeProcess(tmp_path / "data") as node,
        Client(node.text_url) as client,
        Proxy("nginx", tmp_path, [node.http]) as proxy,  # scripts/e2e event-streams has more
    ):
        request = Request(f"{proxy.url}/v1/events", headers={"Accept": "text/event-stream"})
        with urlopen(request, timeout=WAIT_S) as stream:
            assert any(line == b"event: begin\n" for line in stream)
            client.put("/mail", 1)
            assert any(b'"queue":"/mail"' in line for line in stream)
