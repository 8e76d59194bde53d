"""``raftqd health`` against a stub server."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from raftq_cluster.commands.health import LIVE, READY, probe
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address, Settings

NOT_READY = b'{"code":"unavailable","detail":"the node is not ready: no leader is known"}'


ANSWERS = {LIVE: (200, b"ok\n"), READY: (503, NOT_READY), "/odd": (500, b"<html>")}


class Probes(BaseHTTPRequestHandler):
    """Alive, and not ready; garbage elsewhere."""

    def do_GET(self):
        status, body = ANSWERS[self.path]
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments):
        """Suppress logging."""


@pytest.fixture
def port():
    with HTTPServer(("127.0.0.1", 0), Probes) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


def test_probe_passes_for_healthy_node(port):
    assert probe(Settings(http=Address("127.0.0.1", port)), LIVE) == ""


def test_probe_uses_loopback_for_wildcard_address(port):
    assert probe(Settings(http=Address("0.0.0.0", port)), LIVE) == ""


def test_probe_reports_why_node_is_not_ready(port):
    settings = Settings(http=Address("127.0.0.1", port))
    assert probe(settings, READY) == "the node is not ready: no leader is known"
    assert probe(settings, "/odd") == "the response status was 500"


def test_probe_reports_unreachable_node(port):
    settings = Settings(http=Address("127.0.0.9", port))
    assert probe(settings, READY).startswith(f"no response from 127.0.0.9:{port}: ")


def test_probe_rejects_port_0():
    with pytest.raises(StartError, match="with port 0, the node's address is unknown"):
        probe(Settings(http=Address("127.0.0.1", 0)), READY)
