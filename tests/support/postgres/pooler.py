"""PgBouncer in transaction mode, in front of one server. ``scripts/lib/install-pgbouncer`` provides the program."""

import os
import shutil
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from free_ports import free_ports
from tests.support.postgres.server import START_S, server_user

_UNPACKED: Final = Path(sys.prefix) / "debian"
_CONFIG: Final = """\
[databases]
postgres = host={server_host} port={server_port} user=raftq
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir = {socket_folder}
auth_type = any
pool_mode = transaction
default_pool_size = {size}
server_login_retry = 1
"""


class Pooler:
    """One PgBouncer with up to ``size`` server connections. Its files are in ``folder``.

    With ``socket_folder``, it uses the server's Unix socket in that folder, and also listens on one there.
    """

    def __init__(
        self, folder: Path, server_port: int, size: int = 10, socket_folder: Path | None = None
    ) -> None:
        self.port = free_ports(1)[0]
        self.dsn = f"postgresql://raftq@127.0.0.1:{self.port}/postgres"
        self._config = folder / f"pgbouncer-{self.port}.ini"
        config = _CONFIG.format(
            server_host=socket_folder or "127.0.0.1",
            server_port=server_port,
            port=self.port,
            size=size,
            socket_folder=socket_folder or "",
        )
        self._config.write_text(config)
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process, and wait until it accepts connections."""
        program = shutil.which("pgbouncer") or str(Path(sys.prefix) / "bin" / "pgbouncer")
        as_user = ["--user", server_user()] if os.getuid() == 0 else []  # it refuses to run as root
        libraries = os.pathsep.join(map(str, _UNPACKED.glob("usr/lib/*-linux-*")))
        with self._config.with_suffix(".log").open("ab") as log:
            self._child = subprocess.Popen(
                [program, *as_user, str(self._config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={"LD_LIBRARY_PATH": libraries},
            )
        deadline_s = time.monotonic() + START_S
        while self._child.poll() is None and time.monotonic() < deadline_s:
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.02)
        raise AssertionError(
            f"PgBouncer did not start: {self._config.with_suffix('.log').read_text()}"
        )

    def kill(self) -> None:
        """End the process with SIGKILL. Idempotent."""
        if self._child is not None:
            self._child.kill()
            self._child.wait()
