"""Read the names of clients.

A client's name gives its host, process id and release: "vm-1.4711.0123abcd" or, with a release,
"vm-1.4711.0123abcd+2.4.1". The ``raftq`` command calls itself "ada@vm-1".
"""

import re
from typing import Final

_parse_name: Final = re.compile(
    r".*@(?P<host_of_user>.+)"  # USER@HOST
    r"|(?P<host>.+)\.(?P<process>\d+)\.[0-9a-f]{8}(?:\+(?P<release>.+))?"  # HOST.PID.RANDOM+RELEASE
).fullmatch


def is_process(name: str) -> bool:
    """Return whether a name identifies a single process, so that no later worker can have the same name."""
    match = _parse_name(name)
    return match is not None and match["process"] is not None


def host_of(name: str) -> str:
    """Return the host of a client; "" if its name contains none."""
    match = _parse_name(name)
    return (match["host_of_user"] or match["host"]) if match else ""


def place_of(worker: str) -> str:
    """Return a description such as "process 4711 on vm-1", or the name itself if it has another form."""
    match = _parse_name(worker)
    if match is None or not match["process"]:
        return worker
    release = f", release {match['release']}" if match["release"] else ""
    return f"process {match['process']} on {match['host']}{release}"


def release_of(name: str) -> str:
    """Return the release of the program that a worker runs; "" if its name contains none."""
    match = _parse_name(name)
    return (match["release"] or "") if match else ""
