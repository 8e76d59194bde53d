"""Proxies with their default settings, but for one: if a node does not respond, they try another one."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from socket import socket
from subprocess import Popen
from typing import Final

from free_ports import free_ports
from tests.support import requirements
from tests.support.processes.cluster import until

PROGRAMS: Final = Path(sys.executable).parent  # scripts/lib/install-debian puts them there

_NGINX: Final = """
daemon off;
pid {folder}/nginx.pid;
error_log {folder}/nginx.log;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    upstream raftq {{ {nodes} }}
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://raftq; proxy_set_header Host $http_host; }}
    }}
}}
"""
_HAPROXY: Final = """
defaults
    mode http
    option redispatch
    timeout connect 5s
    timeout client 50s
    timeout server 50s
listen raftq
    bind 127.0.0.1:{port}
{nodes}
"""
_CADDY: Final = """
{{
    admin off
    auto_https off
}}
http://127.0.0.1:{port} {{
    reverse_proxy {nodes} {{
        lb_try_duration 5s
    }}
}}
"""


def _command(name: str, settings: Path) -> list[object]:
    """Start a proxy in the foreground."""
    program = PROGRAMS / name
    if not program.exists():
        requirements.missing(name, f"sudo apt-get install {name}")
    if name == "nginx":
        return [program, "-e", settings.with_suffix(".log"), "-c", settings]
    if name == "haproxy":
        return [program, "-db", "-f", settings]
    return [program, "run", "--adapter", "caddyfile", "--config", settings]


def _list(name: str, nodes: Sequence[tuple[str, int]]) -> str:
    """Write the nodes as the proxy's settings do."""
    if name == "nginx":
        return " ".join(f"server {host}:{port};" for host, port in nodes)
    if name == "haproxy":
        return "\n".join(f"    server n{port} {host}:{port} check" for host, port in nodes)
    return " ".join(f"{host}:{port}" for host, port in nodes)


SETTINGS: Final = {"nginx": _NGINX, "haproxy": _HAPROXY, "caddy": _CADDY}


@contextmanager
def proxy(name: str, folder: Path, nodes: Sequence[tuple[str, int]]) -> Iterator[str]:
    """Run a proxy before these nodes, and return its address."""
    (port,) = free_ports(1)
    settings = folder / f"{name}.conf"
    settings.write_text(
        SETTINGS[name].format(folder=folder, port=port, nodes=_list(name, nodes)), "utf-8"
    )

    def listens() -> bool:
        with socket() as peer:
            return peer.connect_ex(("127.0.0.1", port)) == 0

    libraries = ":".join(map(str, PROGRAMS.parent.glob("debian/usr/lib/*-linux-gnu")))
    environment = {"HOME": str(folder), "LD_LIBRARY_PATH": libraries}
    with (
        (folder / f"{name}.out").open("w") as out,
        Popen(_command(name, settings), env=environment, stdout=out, stderr=out) as process,
    ):
        try:
            until(listens, f"{name} listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()
