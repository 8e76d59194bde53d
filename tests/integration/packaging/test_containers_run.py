"""What the Dockerfile, the compose file and the one for Kubernetes run, outside containers and as it is written."""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from urllib.error import HTTPError

import pytest
import yaml
from tests.support import requirements
from tests.support.processes.cluster import until
from tests.support.processes.container_files import (
    Compose,
    Container,
    Dockerfile,
    Sandbox,
    StatefulSet,
    build,
)
from tests.support.processes.node import REPOSITORY

from free_ports import free_ports
from ready_line import facts_of, first_line

NODES = ("n1", "n2", "n3")
PATIENCE_S = 60.0  # three nodes start on a loaded machine with two cores


def until_ready(process: subprocess.Popen) -> dict[str, str]:
    """Wait for the ready line."""
    line = first_line(process, PATIENCE_S)
    facts = facts_of(line)
    assert facts, f"{line!r}, ended with {process.poll()}"
    return facts


@contextmanager
def running(command: list[str], env: dict[str, str], log: Path) -> Iterator[subprocess.Popen]:
    with log.open("ab") as out:
        process = subprocess.Popen(
            command, env=env, cwd=log.parent, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=out,
        )  # fmt: skip
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def run(command: list[str], env: dict[str, str], cwd: Path) -> subprocess.CompletedProcess:
    return subprocess.run(
        command, env=env, cwd=cwd, stdin=subprocess.DEVNULL,
        capture_output=True, text=True, timeout=PATIENCE_S, check=False,
    )  # fmt: skip


def until_healthy(command: list[str], env: dict[str, str], cwd: Path) -> None:
    """Repeat a health check, as an engine does: it fails during an election, and if the node is slow."""

    def is_healthy() -> bool:
        asked = run(command, env, cwd)
        assert (asked.returncode, asked.stdout) in {(0, "ok\n"), (1, "")}, asked.stderr
        return not asked.returncode

    until(is_healthy, "the node is healthy")


# --- the image -----------------------------------------------------------------------------------


def as_process_1(command: list[str]) -> list[str]:
    """In a name space of process ids of its own, as in a container."""
    unprivileged = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    unshare = ["unshare", *unprivileged, "--pid", "--fork", "--kill-child"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        requirements.missing("root or user namespaces", "sudo scripts/test --all")
    return [*unshare, *command]


@pytest.mark.slow
@pytest.mark.weekly
def test_dockerfile_builds_and_node_behaves_as_pid_1(tmp_path):
    dockerfile = Dockerfile()
    sandbox = Sandbox(tmp_path / "root")
    sandbox.root.mkdir()
    build(dockerfile, sandbox)
    env = {name: sandbox.text(value) for name, value in dockerfile.env.items()}
    programs = Path(env["PATH"].split(":")[0])
    assert not list(programs.glob("pip*")), "nothing that installs is left"
    assert list(programs.glob("../lib/python*/site-packages/uvloop"))
    assert not list(programs.glob("../lib/python*/site-packages/pytest"))
    printed = run([str(programs / "raftqd"), "pg", "print"], env, tmp_path)  # imports the driver
    assert printed.returncode == 0, printed.stderr

    ports = {f"RAFTQ_{name}": f"127.0.0.1:{free_ports(1)[0]}" for name in ("HTTP", "TEXT", "PEER")}
    env |= ports
    entrypoint, *flags = dockerfile.entrypoint
    command = as_process_1([str(programs / entrypoint), *flags])
    with running(command, env, tmp_path / "log") as process:
        facts = until_ready(process)
        assert facts["data"] == str(sandbox.path("/var/lib/raftq"))
        health, *words = dockerfile.healthcheck
        until_healthy([str(programs / health), *words], env, tmp_path)
        (node,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        status = Path(f"/proc/{node}/status").read_text()
        assert re.search(r"^NSpid:\t\d+\t1$", status, re.MULTILINE), "it is process 1 of its own"
        os.kill(int(node), signal.Signals[dockerfile.value_of("STOPSIGNAL")])
        assert process.wait(PATIENCE_S) == 0
    asked = run([str(programs / health), *words], env, tmp_path)
    assert asked.returncode == 1
    assert f"no response from {ports['RAFTQ_HTTP']}" in asked.stderr


# --- the cluster ---------------------------------------------------------------------------------


def own_network(offset: int) -> str:
    """Return three address octets unique to this process, so that ports are free. All of 127/8 is loopback."""
    return f"127.{offset + os.getpid() // 256 % 64}.{os.getpid() % 256}"


class Deployment:
    """The compose file on loopback: each service that has a host name at an address of its own."""

    def __init__(self, root: Path) -> None:
        self.root = root
        net = own_network(64)
        self.addresses = {name: f"{net}.{number + 1}" for number, name in enumerate(NODES)}
        self.dockerfile = Dockerfile()
        self.compose = Compose(root, self.addresses)
        self.containers = {name: self.compose.container(name) for name in self.compose.services}

    def environment(self, name: str) -> dict[str, str]:
        return self.containers[name].environment(self.dockerfile.env)

    def make_secrets(self) -> None:
        """Run the one-shot service; here the names of nodes are no host names, so it is told addresses."""
        *words, n1, n2, n3 = self.containers["secrets"].command([])
        assert (n1, n2, n3) == NODES
        named = [f"{name}={self.addresses[name]}" for name in NODES]
        env = self.environment("secrets") | {"NODE_UID": str(os.getuid())}
        env["PROMETHEUS_UID"] = str(os.getuid())
        done = run([*words, *named], env, self.root)
        assert done.returncode == 0, done.stderr

    @contextmanager
    def node(self, name: str) -> Iterator[subprocess.Popen]:
        container: Container = self.containers[name]
        container.sandbox.path("/var/lib/raftq").mkdir(exist_ok=True)
        command = container.command(self.dockerfile.entrypoint)
        log = self.root / f"{name}.log"
        with running(command, self.environment(name), log) as process:
            yield process

    def health(self, name: str) -> subprocess.CompletedProcess:
        return run(self.dockerfile.healthcheck, self.environment(name), self.root)

    def until_healthy(self, name: str) -> None:
        until_healthy(self.dockerfile.healthcheck, self.environment(name), self.root)

    def secret(self, service: str, file: str) -> Path:
        return self.containers[service].sandbox.path(f"/secrets/{file}")


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    """Three nodes as the compose file starts them, all healthy."""
    made = Deployment(tmp_path_factory.mktemp("compose"))
    made.make_secrets()
    with ExitStack() as stack:
        made.stack = stack
        made.processes = {name: stack.enter_context(made.node(name)) for name in NODES}
        for process in made.processes.values():
            until_ready(process)
        yield made


def scrape(deployment: Deployment, name: str) -> str:
    """Read the metrics of a node by the words of ``prometheus.yml``."""
    document = yaml.safe_load((REPOSITORY / "deploy/prometheus.yml").read_text())
    (job,) = [job for job in document["scrape_configs"] if job["job_name"] == "raftq"]
    assert job["scheme"] == "https"
    files = deployment.containers["prometheus"].sandbox
    authority = files.path(job["tls_config"]["ca_file"])
    token = files.path(job["authorization"]["credentials_file"]).read_text().strip()
    context = ssl.create_default_context(cafile=str(authority))
    address = f"{deployment.addresses[name]}:7677"
    request = urllib.request.Request(
        f"https://{address}/metrics", headers={"Authorization": f"Bearer {token}"}
    )
    with urllib.request.urlopen(request, timeout=30, context=context) as answer:
        return answer.read().decode()


def secret(deployment: Deployment, *words: str) -> str:
    """What the service that prints secrets prints."""
    container = deployment.containers["secret"]
    folder = container.sandbox.path(deployment.compose.services["secret"]["working_dir"])
    command = [*container.command([])[:1], *words]
    printed = run(command, deployment.environment("secret"), folder)
    assert printed.returncode == 0, printed.stderr
    return printed.stdout


def request(deployment: Deployment, name: str, method: str, path: str, **how: object) -> tuple:
    """Ask a node as the handbook says: with the authority's certificate and a token."""
    context = ssl.create_default_context(cadata=secret(deployment, "ca.pem"))
    token = str(how.get("token", secret(deployment, "admin.token").strip()))
    connection = HTTPSConnection(deployment.addresses[name], 7677, timeout=30, context=context)
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    body = json.dumps(how.get("body", {}))
    headers["Content-Type"] = "application/json"
    connection.request(method, path, body if method == "POST" else None, headers)
    answer = connection.getresponse()
    said = answer.read()
    connection.close()
    return answer.status, json.loads(said)


def put(deployment: Deployment, name: str, queue: str) -> None:
    body = {"claimant": "test", "inserts": [{"queue": queue, "value": {}}]}
    status, document = request(deployment, name, "POST", "/v1/modify", body=body)
    assert status == 200, document


def test_compose_nodes_are_healthy(deployment):
    for name in NODES:
        deployment.until_healthy(name)


def test_compose_nodes_form_one_cluster_that_stores_tasks(deployment):
    put(deployment, "n1", "/mail/out")
    status, document = request(deployment, "n3", "GET", "/v1/tasks?queue=/mail/out")
    assert status == 200
    assert document["tasks"]
    status, document = request(deployment, "n2", "GET", "/v1/cluster")
    assert {member["id"] for member in document["members"]} == set(NODES)


def raftq(deployment: Deployment, *words: str) -> subprocess.CompletedProcess:
    """Run the command line's service."""
    command = deployment.containers["raftq"].command([])
    return run([*command, *words], deployment.environment("raftq"), deployment.root)


def test_compose_cli_has_all_permissions(deployment):
    done = raftq(deployment, "task", "put", "/mail/out", '{"to": "ada@example.org"}')
    assert done.returncode == 0, done.stderr
    shown = raftq(deployment, "cluster", "-o", "json")
    assert shown.returncode == 0, shown.stderr
    assert {member["id"] for member in json.loads(shown.stdout)["members"]} == set(NODES)
    assert raftq(deployment, "queues", "pause", "/mail/out").returncode == 0
    assert raftq(deployment, "queues", "resume", "/mail/out").returncode == 0


def test_compose_nodes_require_tls_token_and_trust(deployment):
    address = deployment.addresses["n1"]
    stranger = HTTPSConnection(address, 7677, timeout=30, context=ssl.create_default_context())
    with pytest.raises(ssl.SSLCertVerificationError):
        stranger.request("GET", "/livez")
    with socket.create_connection((address, 7677), timeout=30) as plain:
        plain.sendall(b"GET /v1/cluster HTTP/1.0\r\n\r\n")
        assert b" 200 " not in plain.makefile("rb").readline()
    assert request(deployment, "n1", "GET", "/v1/cluster", token="")[0] == 401
    token = secret(deployment, "prometheus.token").strip()
    body = {"claimant": "test", "inserts": [{"queue": "/mail/out", "value": {}}]}
    assert request(deployment, "n1", "POST", "/v1/modify", token=token, body=body)[0] == 403


def test_compose_nodes_can_be_scraped_and_one_leads(deployment):
    def leaders() -> int:
        pages = "".join(scrape(deployment, name) for name in NODES)
        return len(re.findall(r"^raftq_raft_is_leader{.*} 1\.0$", pages, re.MULTILINE))

    until(lambda: leaders() == 1, "one node leads")


def test_compose_creates_secrets_once_and_renews_certificates_live(deployment):
    token = secret(deployment, "admin.token")
    certificate = (deployment.containers["n1"].sandbox.path("/secrets/n1.pem")).read_text()
    deployment.make_secrets()
    assert secret(deployment, "admin.token") == token
    assert (deployment.containers["n1"].sandbox.path("/secrets/n1.pem")).read_text() != certificate
    for name in NODES:
        deployment.until_healthy(name)
        scrape(deployment, name)


def test_compose_node_stops_in_time_and_catches_up_after_restart(deployment):
    stopped = deployment.processes["n2"]
    stopped.terminate()
    grace = deployment.compose.services["n2"]["stop_grace_period"]
    assert stopped.wait(int(grace.removesuffix("s"))) == 0
    assert deployment.health("n2").returncode == 1
    put(deployment, "n1", "/meanwhile")
    back = deployment.stack.enter_context(deployment.node("n2"))
    deployment.processes["n2"] = back
    until_ready(back)
    status, document = request(deployment, "n2", "GET", "/v1/tasks?queue=/meanwhile")
    assert (status, len(document["tasks"])) == (200, 1)


def test_compose_node_rejoins_after_losing_its_volume(deployment):
    deployment.processes["n3"].terminate()
    deployment.processes["n3"].wait(PATIENCE_S)
    volume = deployment.containers["n3"].sandbox.path("/var/lib/raftq").resolve()
    shutil.rmtree(volume)
    volume.mkdir()
    removed = raftq(deployment, "cluster", "remove", "n3", "--yes")
    assert removed.returncode == 0, removed.stderr
    deployment.processes["n3"] = deployment.stack.enter_context(deployment.node("n3"))
    until_ready(deployment.processes["n3"])
    _status, document = request(deployment, "n3", "GET", "/v1/cluster")
    assert {member["id"] for member in document["members"]} == set(NODES)


# --- Kubernetes ----------------------------------------------------------------------------------


class Pods:
    """The pods of the file for Kubernetes, with the secrets that the handbook makes."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        net = own_network(128)
        self.addresses = [f"{net}.{number + 1}" for number in range(4)]
        names = {f"raftq-{n}.raftq-nodes": address for n, address in enumerate(self.addresses)}
        self.set = StatefulSet(root, names)
        self._root, self._stack = root, stack
        handbook = (REPOSITORY / "docs/deploying.md").read_text()
        line = r"^       ((?:NS=|for|    raftq cert|done|raftq token|mkdir|cp)\b.*)$"
        commands = re.findall(line, handbook, re.MULTILINE)
        assert len(commands) == 9, commands
        # Names are no names of hosts here.
        script = "\n".join(commands).replace("raftq-$n.raftq-nodes.$NS.svc,", "")
        script = script.replace("raftq-$n.raftq-nodes", f"{net}.$((n + 1))")
        programs = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
        done = run(["bash", "-euc", script], programs, root)
        assert done.returncode == 0, done.stderr
        (root / "secrets").mkdir()
        (root / "nodes").rename(self.set.secret("raftq"))
        (root / "raftq-certs").rename(self.set.secret("raftq-client"))

    def start(self, number: int) -> subprocess.Popen:
        """Start a pod, as the image does."""
        container, image = self.set.start(number), Dockerfile()
        env = container.environment(image.env)
        log = self._root / f"{number}.log"
        return self._stack.enter_context(running(container.command(image.entrypoint), env, log))

    def probe(self, number: int, kind: str) -> bool:
        """Ask as Kubernetes does, which checks no certificate. Return whether the pod passes."""
        said = self.set.container[f"{kind}Probe"]["httpGet"]
        (port,) = [
            one["containerPort"]
            for one in self.set.container["ports"]
            if one["name"] == said["port"]
        ]
        context = ssl._create_unverified_context()
        url = f"{said['scheme'].lower()}://{self.addresses[number]}:{port}{said['path']}"
        try:
            with urllib.request.urlopen(url, timeout=30, context=context) as answer:
                return answer.status == 200
        except HTTPError as error:
            error.close()
            return False

    def raftq(self, number: int, *words: str, is_admin: bool = False) -> str:
        """Run the command in a pod, as ``kubectl exec`` does. The pod has no admin token of its own."""
        env = self.set.start(number).environment(Dockerfile().env)
        env["RAFTQ_URL"] = env["RAFTQ_URL"].replace("127.0.0.1", self.addresses[number])
        command = ["raftq", *words]
        if is_admin:
            token = str(self.set.secret("raftq-client") / "admin.token")
            command = ["sh", "-c", 'RAFTQ_TOKEN=$(cat "$0") "$@"', token, *command]
        done = run(command, env, self._root)
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.mark.weekly
def test_kubernetes_pods_form_cluster_and_admit_new_and_wiped_pods(tmp_path):
    with ExitStack() as stack:
        pods = Pods(tmp_path, stack)
        assert pods.set.document["spec"]["replicas"] == 3
        processes = [pods.start(number) for number in range(3)]
        for process in processes:
            until_ready(process)
        pods.raftq(0, "cluster", "wait")
        assert all(pods.probe(n, "liveness") for n in range(3))
        until(
            lambda: all(pods.probe(n, kind) for n in range(3) for kind in ("startup", "readiness")),
            "all pods are ready",
        )
        until_ready(pods.start(3))
        processes[1].kill()
        processes[1].wait()
        shutil.rmtree(pods.set.start(1).sandbox.path("/var/lib/raftq"))
        pods.raftq(0, "cluster", "remove", "raftq-1", "--yes", is_admin=True)
        until_ready(pods.start(1))
        pods.raftq(1, "cluster", "wait", "--without", "raftq-1")  # the preStop hook
        members = json.loads(pods.raftq(1, "cluster", "-o", "json"))["members"]
        assert {member["id"] for member in members} == {f"raftq-{number}" for number in range(4)}
