"""Start three nodes behind the nginx configuration of the manual, and run Celery and ``failover.mjs`` against them."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from free_ports import free_ports
from local_cluster import LocalCluster
from tests.e2e.sqs import celery_failover
from tests.support.processes.cluster import until

ROOT: Final = Path(__file__).resolve().parents[3]
CREDENTIALS: Final = {
    "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "raftq",
    "AWS_SECRET_ACCESS_KEY": "unused",
}


def nginx_configuration(folder: Path, port: int, nodes: list[str]) -> str:
    """Return the manual's configuration with these addresses, and with all files in ``folder``."""
    text = (ROOT / "docs/sqs.md").read_text().partition("```nginx")[2].partition("```")[0]
    text = re.sub(r"n(\d):7677", lambda match: nodes[int(match[1]) - 1], text)
    text = text.replace("listen 9324", f"listen 127.0.0.1:{port}")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {folder}/temp;" for kind in kinds)
    return f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} {text} }}"


def main(sends: str) -> int:
    """Return the exit code of the check."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-sqs-") as name,
        LocalCluster(Path(name) / "data") as cluster,
    ):
        folder = Path(name)
        (port,) = free_ports(1)
        (folder / "nginx.conf").write_text(
            nginx_configuration(folder, port, cluster.addresses("http"))
        )
        nginx: list[str | Path] = [
            ROOT / ".venv/bin/nginx",
            "-e",
            folder / "nginx.log",
            "-c",
            folder / "nginx.conf",
        ]
        with subprocess.Popen(nginx) as balancer:
            try:
                until((folder / "pid").exists, "nginx listens")
                celery_failover.check(cluster, port, folder)
                program = str(ROOT / ".venv/sqs-javascript/failover.mjs")
                command = ["node", program, str(port), str(cluster[cluster.leader()].pid), sends]
                return subprocess.run(command, env=os.environ | CREDENTIALS, check=False).returncode
            finally:
                balancer.terminate()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
