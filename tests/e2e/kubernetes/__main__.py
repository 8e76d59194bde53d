"""``scripts/e2e kubernetes``: does what docs/deploying.md says, on a real control plane, while clients work."""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from threading import Thread
from typing import Final

from tests.e2e.kubernetes import postgres, raft
from tests.e2e.kubernetes.control_plane import add_machine, control_plane
from tests.e2e.kubernetes.machines import Machines
from tests.e2e.kubernetes.manual import Operator

SCENARIOS: Final = {"raft": raft.run, "postgres": postgres.run}
WORKERS: Final = ("worker-1", "worker-2", "worker-3")
TAINT: Final = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}


def main(backend: str) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-kubernetes-")))
        folder.chmod(0o755)
        machines = Machines(folder)
        subprocess.run(["mount", "--bind", machines.hosts, "/etc/hosts"], check=True)
        stack.enter_context(control_plane(folder))
        add_machine("control-plane", [TAINT])
        for name in WORKERS:
            add_machine(name)
        thread = Thread(target=machines.run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(machines.stop)
        operator = Operator(folder)
        operator.follow("Create certificates")
        operator.follow("Store them as Secrets")
        os.environ["RAFTQ_CA"] = str(operator.certificates / "ca.pem")
        os.environ["RAFTQ_TOKEN_FILE"] = str(operator.certificates / "admin.token")
        try:
            SCENARIOS[backend](operator, machines)
        except Exception:
            subprocess.run(["tail", "--verbose", *sorted(folder.glob("raftq-*.log"))], check=False)
            raise


main(sys.argv[1])
