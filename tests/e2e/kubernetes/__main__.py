"""``scripts/e2e kubernetes``: does what docs/deploying.md says, on a real control plane, while clients work.

Each situation is one in which an earlier version of the file or the page stopped the cluster, or misled people.
"""

import os
import re
import ssl
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from shutil import copytree, rmtree
from textwrap import dedent
from threading import Thread
from typing import Any, Final

from tests.e2e.kubernetes.control_plane import PROGRAMS, add_machine, ask, control_plane
from tests.e2e.kubernetes.machines import Machines
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY
from tests.support.processes.steady_load import SteadyLoad

WORKERS: Final = ("worker-1", "worker-2", "worker-3")
TAINT: Final = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
# As clients in another namespace write it.
URL: Final = "raftqs://" + ",".join(
    f"raftq-{number}.raftq-nodes.default.svc:7979" for number in range(3)
)
NODES: Final = "/apis/apps/v1/namespaces/default/statefulsets/raftq"
CYCLES: Final = 30
# kubectl asks kubelet to run a command in a pod; the stand-in leaves a script for it.
KUBECTL: Final = """#!/usr/bin/env bash
[[ $1 == exec ]] || exec {program} "$@"
pod=$2
while [[ $1 != -- ]]; do shift; done
shift
exec bash {pods}/"$pod" "$@"
"""


class Operator:
    """Somebody who follows the page in a checkout."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / "checkout"
        copytree(REPOSITORY / "deploy", self._folder / "deploy")
        self._file = self._folder / "deploy/kubernetes.yml"
        programs = folder / "programs"
        programs.mkdir()
        kubectl = programs / "kubectl"
        kubectl.write_text(KUBECTL.format(program=PROGRAMS / "kubectl", pods=folder / "pods"))
        kubectl.chmod(0o755)
        own = Path(sys.executable).parent
        self._environment = {
            **os.environ,
            "KUBECONFIG": str(folder / "config"),
            "PATH": f"{programs}:{own}:{os.environ['PATH']}",
        }
        self.certificates = self._folder / "raftq-certs"

    def run(self, script: str) -> str:
        """Run commands, and return what they print."""
        done = subprocess.run(
            ["bash", "-euxc", script],
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            check=True,
        )
        return done.stdout.decode()

    def follow(self, words: str) -> str:
        """Run the commands that follow these words on the page."""
        section = (REPOSITORY / "docs/deploying.md").read_text().partition("## Kubernetes")[2]
        found = re.search(rf"{re.escape(words)}(?s:.*?)\n\n((?: {{4,}}.*\n)+)", section)
        assert found, f"docs/deploying.md does not say {words!r}"
        return self.run(dedent(found[1]).replace("pip install", "true"))

    def write(self, old: str, new: str) -> None:
        """Change the file, as the page asks for."""
        text = self._file.read_text()
        assert old in text, f"{self._file.name} does not say {old!r}"
        self._file.write_text(text.replace(old, new))

    def apply(self) -> str:
        """Apply the file."""
        return self.run("kubectl apply --filename deploy/kubernetes.yml")

    def wait(self) -> None:
        """Wait until all pods are as the file says, and ready."""
        self.run("kubectl rollout status statefulset/raftq --timeout=15m")


def pods() -> dict[str, dict[str, Any]]:
    """Return the pods by name."""
    found = ask("GET", "/api/v1/namespaces/default/pods")["items"]
    return {pod["metadata"]["name"]: pod for pod in found}


def say(what: str) -> None:
    """Tell what has been shown."""
    sys.stdout.write(f"ok: {what}\n")
    sys.stdout.flush()


def upgrade_while_a_node_is_down(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    """Kubernetes replaces a healthy pod although another one is down. The pod waits before it stops."""
    machines.halted.add("raftq-0")
    until(lambda: machines.running == 2, "raftq-0 is down")
    machines.fewest = 2
    operator.write("image: raftq:0.1.0", "image: raftq:0.1.1")
    operator.apply()
    until(lambda: "deletionTimestamp" in pods()["raftq-2"]["metadata"], "Kubernetes stops raftq-2")
    load.more(CYCLES)
    machines.halted.clear()
    operator.wait()
    images = {pod["spec"]["containers"][0]["image"] for pod in pods().values()}
    assert images == {"raftq:0.1.1"}, images
    assert machines.fewest == 2, "the cluster had no majority"
    say("an upgrade waits for a node that is down")


def grow_to_five(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    """The taint of the control plane's machine must not make pods wait. The file can be applied again."""
    machines.fewest = 3
    operator.write("replicas: 3", "replicas: 5")
    operator.apply()
    operator.wait()
    until(lambda: operator.run("kubectl exec raftq-0 -- raftq cluster").count("follower") == 4, "5")
    places = Counter(pod["spec"]["nodeName"] for pod in pods().values())
    assert sorted(places.values()) == [1, 2, 2], places
    before = ask("GET", NODES)["metadata"]["generation"]
    operator.apply()
    assert ask("GET", NODES)["metadata"]["generation"] == before
    load.more(CYCLES)
    assert machines.fewest >= 3, "nodes ended"
    say(
        "five nodes join, on all machines that take pods, and applying the file again changes nothing"
    )


def shrink_to_three(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    operator.write("replicas: 5", "replicas: 3")
    operator.follow("**To scale down,**")
    until(lambda: len(pods()) == 3, "two pods are gone")
    load.more(CYCLES)
    assert machines.fewest >= 3, "nodes ended"
    say("two of five nodes leave")


def renew_certificates(operator: Operator, load: SteadyLoad) -> None:
    """What is no longer in the folder must not stay in the secret."""

    def certificate() -> str:
        """Return that of the pod that restarts last; "" while it is down."""
        try:
            return ssl.get_server_certificate(
                (pods()["raftq-0"]["status"]["podIP"], 7677), timeout=5
            )
        except (KeyError, OSError):
            return ""

    before = certificate()
    operator.run("rm -r nodes raftq-certs/raftq-4.*")
    operator.run("raftq cert dev raftq-0=raftq-0.raftq-nodes,raftq-0.raftq-nodes.default.svc,raftq")
    operator.run(
        "mkdir nodes; cp raftq-certs/raftq-* raftq-certs/{ca.pem,tokens.toml,node.token} nodes"
    )
    operator.follow("### Renew certificates or add a token")
    secret = ask("GET", "/api/v1/namespaces/default/secrets/raftq")["data"]
    assert "raftq-3.pem" in secret
    assert "raftq-4.pem" not in secret
    operator.run("kubectl rollout status statefulset/raftq")
    until(lambda: certificate() not in ("", before), "the node uses its new certificate")
    load.more(CYCLES)
    say("nodes take new certificates, and old files leave the secret")


def lose_a_volume(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    machines.halted.add("raftq-1")
    until(lambda: machines.running == 2, "raftq-1 is down")
    claim = ask("GET", "/api/v1/namespaces/default/persistentvolumeclaims/data-raftq-1")
    volume = machines.volume(claim["metadata"]["uid"])
    for path in volume.iterdir():
        rmtree(path) if path.is_dir() else path.unlink()
    machines.halted.clear()
    log = machines.folder / "raftq-1.log"
    until(lambda: "its data was lost" in log.read_text(), "the cluster refuses the empty node")
    operator.follow("### Replace a lost volume")
    operator.wait()
    load.more(CYCLES)
    say("a node that lost its volume joins again")


def main() -> None:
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
        for step in (
            "Create certificates",
            "Store them as Secrets",
            "Start the nodes, and check",
        ):
            operator.follow(step)
        os.environ["RAFTQ_CA"] = str(operator.certificates / "ca.pem")
        os.environ["RAFTQ_TOKEN_FILE"] = str(operator.certificates / "admin.token")
        load = stack.enter_context(SteadyLoad(URL))
        load.more(CYCLES)
        say("clients in another namespace can connect")
        upgrade_while_a_node_is_down(operator, machines, load)
        grow_to_five(operator, machines, load)
        shrink_to_three(operator, machines, load)
        renew_certificates(operator, load)
        lose_a_volume(operator, machines, load)
        assert load.failures == [], load.failures


main()
