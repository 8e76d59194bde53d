"""Proxies with their default settings, but for one: if a node does not respond, HAProxy and Caddy try another one."""

import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from socket import socket
from subprocess import Popen
from typing import Final, Self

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
_TRAEFIK: Final = """
[entryPoints.web]
address = "127.0.0.1:{port}"
[global]
checkNewVersion = false
[providers.file]
filename = "{folder}/routes.toml"
"""
_TRAEFIK_ROUTES: Final = """
[http.routers.raftq]
rule = "PathPrefix(`/`)"
service = "raftq"
[http.services.raftq.loadBalancer]
servers = [{nodes}]
"""
# The signals for a graceful stop, where that is not SIGTERM.
_STOP_SIGNALS: Final = {"nginx": signal.SIGQUIT, "haproxy": signal.SIGUSR1}


def _command(name: str, settings: Path) -> list[str | Path]:
    """Start a proxy in the foreground."""
    program = PROGRAMS / name
    if not program.exists():
        requirements.missing(name, f"sudo apt-get install {name}")
    if name == "nginx":
        return [program, "-e", settings.with_suffix(".log"), "-c", settings]
    if name == "haproxy":
        return [program, "-db", "-f", settings]
    if name == "traefik":
        return [program, "--configFile", settings]
    return [program, "run", "--adapter", "caddyfile", "--config", settings]


def _list(name: str, nodes: Sequence[tuple[str, int]]) -> str:
    """Write the nodes as the proxy's settings do."""
    if name == "nginx":
        return " ".join(f"server {host}:{port};" for host, port in nodes)
    if name == "haproxy":
        return "\n".join(f"    server n{port} {host}:{port} check" for host, port in nodes)
    if name == "traefik":
        return ", ".join(f'{{url = "http://{host}:{port}"}}' for host, port in nodes)
    return " ".join(f"{host}:{port}" for host, port in nodes)


_SETTINGS: Final = {"nginx": _NGINX, "haproxy": _HAPROXY, "caddy": _CADDY, "traefik": _TRAEFIK}


class Proxy:
    """A proxy in front of these nodes. It runs inside a ``with`` block, and keeps its ``url`` when it restarts."""

    def __init__(self, name: str, folder: Path, nodes: Sequence[tuple[str, int]]) -> None:
        (self._port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}"
        self._name = name
        self._folder = folder
        self._settings = folder / ("traefik.toml" if name == "traefik" else f"{name}.conf")
        fields = {"folder": folder, "port": self._port, "nodes": _list(name, nodes)}
        self._settings.write_text(_SETTINGS[name].format(**fields), "utf-8")
        if name == "traefik":
            (folder / "routes.toml").write_text(_TRAEFIK_ROUTES.format(**fields), "utf-8")
        self._processes: list[Popen[bytes]] = []

    def __enter__(self) -> Self:
        self._start()
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait()

    def restart(self) -> None:
        """Stop gracefully, and start again once the port is free. The old process may still finish its requests."""
        self._processes[-1].send_signal(_STOP_SIGNALS.get(self._name, signal.SIGTERM))
        until(lambda: not self._listens(), f"{self._name} has closed its port")
        self._start()

    def _start(self) -> None:
        libraries = ":".join(map(str, PROGRAMS.parent.glob("debian/usr/lib/*-linux-gnu")))
        environment = {"HOME": str(self._folder), "LD_LIBRARY_PATH": libraries}
        with (self._folder / f"{self._name}.out").open("a") as out:
            command = _command(self._name, self._settings)
            self._processes.append(Popen(command, env=environment, stdout=out, stderr=out))
        try:
            until(self._listens, f"{self._name} listens")
        except AssertionError:
            self.__exit__()
            raise

    def _listens(self) -> bool:
        with socket() as peer:
            return peer.connect_ex(("127.0.0.1", self._port)) == 0
