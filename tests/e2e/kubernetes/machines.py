"""A stand-in for kubelet, network, DNS and volumes: it runs a real ``raftqd`` for each pod of the API server.

A container has a network, a new address and a file system of its own, with the user, variables, secrets and volumes of
its pod.
"""

import base64
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import urlopen

from tests.e2e.kubernetes.control_plane import ADDRESS, UNVERIFIED, ask
from tests.support.processes.node import REPOSITORY

USER: Final = 10_001
PAUSE_S: Final = 0.5
SECRETS_S: Final = 5.0
RESTART_S: Final = 3.0
_LINKS: Final = ("bin", "lib", "lib64")


def _ip(*words: str) -> None:
    subprocess.run(("ip", *words), check=True)


def _signal(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):  # a node that was removed ends by itself at any moment
        os.kill(pid, number)


class Machines:
    """All machines together. ``halted`` has the names of pods whose machine is down."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.halted: set[str] = set()
        self.fewest = 0  # nodes that ran at the same time, since it was set
        self._containers = 0
        self._pods: dict[str, _Pod] = {}  # by their unique id
        self._volumes: set[str] = set()
        self._over = Event()
        for name in ("pods", "volumes", "secrets"):
            (folder / name).mkdir()
        self.hosts = folder / "hosts"
        self.hosts.touch()
        self.write_hosts()
        _ip("link", "add", "br0", "type", "bridge")
        _ip("address", "add", f"{ADDRESS}/16", "dev", "br0")
        _ip("link", "set", "br0", "up")

    def run(self) -> None:
        """Do what the API server wants, until ``stop``."""
        while not self._over.wait(PAUSE_S):
            for claim in ask("GET", "/api/v1/persistentvolumeclaims")["items"]:
                self._provide(claim)
            for pod in ask("GET", "/api/v1/pods")["items"]:
                self._follow(pod["metadata"], pod)

    def stop(self) -> None:
        """End all containers."""
        self._over.set()
        for pod in self._pods.values():
            pod.grace_s = 0
            pod.deleted.set()
        for pod in self._pods.values():
            pod.join()

    def _provide(self, claim: dict[str, Any]) -> None:
        """Make the volume that a new claim asks for."""
        own, spec = claim["metadata"], claim["spec"]
        if own["uid"] in self._volumes:
            return
        self._volumes.add(own["uid"])
        volume = {
            "capacity": spec["resources"]["requests"],
            "accessModes": spec["accessModes"],
            "claimRef": {key: own[key] for key in ("namespace", "name", "uid")},
            "hostPath": {"path": str(self.volume(own["uid"]))},
        }
        document = {"metadata": {"name": f"volume-{own['uid']}"}, "spec": volume}
        ask("POST", "/api/v1/persistentvolumes", document)

    def volume(self, uid: str) -> Path:
        """Where the data of a volume is; the group of the pod may write there (``fsGroup``)."""
        folder = self.folder / "volumes" / uid
        if not folder.exists():
            folder.mkdir()
            os.chown(folder, 0, USER)
            folder.chmod(0o2775)
        return folder

    def _follow(self, own: dict[str, Any], pod: dict[str, Any]) -> None:
        known = self._pods.get(own["uid"])
        if known is None and "nodeName" in pod["spec"] and "deletionTimestamp" not in own:
            known = self._pods[own["uid"]] = _Pod(self, pod)
            known.start()
        if known is not None and "deletionTimestamp" in own:
            known.grace_s = own["deletionGracePeriodSeconds"]
            known.deleted.set()

    def new_address(self) -> str:
        """Return the next container another address than all before it."""
        self._containers += 1
        return f"10.9.1.{self._containers}"

    @property
    def running(self) -> int:
        """The number of nodes that run."""
        return sum(bool(pod.address) for pod in list(self._pods.values()))

    def _ready(self) -> list["_Pod"]:
        return [pod for pod in list(self._pods.values()) if pod.is_ready]

    def write_hosts(self) -> None:
        """Say where the pods are, as DNS does. The file stays the same, because containers have it mounted."""
        lines = [f"127.0.0.1 localhost\n{ADDRESS} client"]
        pods = [pod for pod in list(self._pods.values()) if pod.address]
        lines += [f"{pod.address} {pod.name} {_names(f'{pod.name}.raftq-nodes')}" for pod in pods]
        lines += [f"{pod.address} {_names('raftq')}" for pod in self._ready()[:1]]
        text = "\n".join(lines).ljust(4_095) + "\n"
        with self.hosts.open("r+") as file:
            file.write(text)


def _names(name: str) -> str:
    return f"{name} {name}.default.svc"


def _mount(source: str, target: str, kind: str = "--ro-bind") -> list[str]:
    """Mount a folder; the folders above it are open to all users."""
    above = [str(parent) for parent in reversed(Path(target).parents)]
    return [
        *(word for path in above for word in ("--perms", "0755", "--dir", path)),
        kind,
        source,
        target,
    ]


class _Pod(Thread):
    """A pod with one container, which starts when its init containers have succeeded."""

    def __init__(self, machines: Machines, pod: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self.name = pod["metadata"]["name"]
        self.address = ""
        self.is_ready = False
        self.deleted = Event()
        self.grace_s = 0
        self._machines = machines
        self._path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{self.name}"
        self._namespace = pod["metadata"]["namespace"]
        self._uid = pod["metadata"]["uid"]
        self._spec = pod["spec"]
        (self._container,) = pod["spec"]["containers"]
        self._pending_inits = list(pod["spec"].get("initContainers", ()))
        self._log = machines.folder / f"{self.name}.log"
        self._secrets: dict[Path, dict[str, Any]] = {}
        self._reported: tuple[bool, str] | None = None

    def run(self) -> None:
        while not self.deleted.is_set():
            if self.name not in self._machines.halted:
                self._live()
            self._report(is_ready=False)
            self.deleted.wait(RESTART_S)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        try:
            ask("DELETE", self._path, options)
        except HTTPError as error:
            if error.code not in {404, 409}:
                raise

    def _live(self) -> None:
        """Run the containers until the node ends or an init container fails."""
        self.address = self._machines.new_address()
        self._machines.write_hosts()
        network = f"{self.name}-{self.address.rpartition('.')[2]}"
        self._connect(network)
        if self._initialize(network):
            self._run_node(network)
        self.address = ""
        self._machines.fewest = min(self._machines.fewest, self._machines.running)
        _ip("netns", "delete", network)

    def _initialize(self, network: str) -> bool:
        """Run the init containers that have not succeeded yet, and return whether all have now."""
        while self._pending_inits:
            container = self._pending_inits[0]
            command = [*self._command(container, network), "raftqd", *container["args"]]
            with self._log.open("a") as log:
                if subprocess.run(command, stdout=log, stderr=log, check=False).returncode:
                    return False
            del self._pending_inits[0]
        return True

    def _run_node(self, network: str) -> None:
        command = self._command(self._container, network)
        script = self._machines.folder / "pods" / self.name  # runs a command in the container
        script.write_text(f'exec {shlex.join(command)} "$@"\n')
        reading, writing = os.pipe()
        with self._log.open("a") as log:
            place = command.index("bwrap") + 1
            command[place:place] = ["--info-fd", str(writing)]
            process = subprocess.Popen(
                [*command, "raftqd"], stdout=log, stderr=log, pass_fds=(writing,)
            )
        os.close(writing)
        with os.fdopen(reading) as info:
            child = json.load(info)["child-pid"]
        self._watch(process)
        if process.poll() is None:
            self._end(process, child, command[:place] + command[place + 2 :])

    def _watch(self, process: "subprocess.Popen[bytes]") -> None:
        """Run the readiness probe, and renew the secrets, while the container is to run."""
        renewed_s = time.monotonic()
        while process.poll() is None and self.name not in self._machines.halted:
            self._report(is_ready=self._probe())
            if time.monotonic() > renewed_s + SECRETS_S:
                self._write_secrets()
                renewed_s = time.monotonic()
            if self.deleted.wait(PAUSE_S):
                return

    def _end(self, process: "subprocess.Popen[bytes]", child: int, command: Sequence[str]) -> None:
        if self.name in self._machines.halted:
            _signal(child, signal.SIGKILL)
            process.wait()
            return
        ends_s = time.monotonic() + self.grace_s
        hook = self._container["lifecycle"]["preStop"]["exec"]["command"]
        if self.grace_s:
            subprocess.run([*command, *hook], check=False, timeout=self.grace_s)
        _signal(child, signal.SIGTERM)
        try:
            process.wait(max(1.0, ends_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            _signal(child, signal.SIGKILL)
            process.wait()

    def _connect(self, network: str) -> None:
        _ip("netns", "add", network)
        port = f"v{self.address.rpartition('.')[2]}"
        _ip("link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", network)
        _ip("link", "set", port, "master", "br0", "up")
        _ip("-n", network, "address", "add", f"{self.address}/16", "dev", "eth0")
        for name in ("lo", "eth0"):
            _ip("-n", network, "link", "set", name, "up")

    def _command(self, container: dict[str, Any], network: str) -> list[str]:
        """Return the command that runs others in the container."""
        words = ["ip", "netns", "exec", network, "bwrap", "--clearenv", "--proc", "/proc"]
        words += ["--dev", "/dev", "--tmpfs", "/tmp"]
        words += [word for name in _LINKS for word in ("--symlink", f"usr/{name}", f"/{name}")]
        words += _mount("/usr", "/usr") + _mount("/etc", "/etc")
        words += ["--ro-bind", str(self._machines.hosts), "/etc/hosts"]
        volumes = {volume["name"]: volume for volume in self._spec["volumes"]}
        for mount in container["volumeMounts"]:
            source = self._source(volumes[mount["name"]], network)
            source /= mount.get("subPathExpr", "").replace("$(RAFTQ_NODE_ID)", self.name)
            kind = "--ro-bind" if mount.get("readOnly") else "--bind"
            words += _mount(str(source), mount["mountPath"], kind)
        # Mount Python and the checkout last, because the pod's volume at /tmp would hide them if they are below it.
        for path in (sys.base_prefix, str(REPOSITORY)):
            words += _mount(path, path)
        words += ["--remount-ro", "/"]
        for name, value in self._environment(container).items():
            words += ["--setenv", name, value]
        user = f"--reuid={USER}", f"--regid={USER}", "--clear-groups"
        return [*words, "setpriv", *user, "--"]

    def _source(self, volume: dict[str, Any], network: str) -> Path:
        if "emptyDir" in volume:
            return self._machines.volume(f"{self._uid}-{volume['name']}")
        if "persistentVolumeClaim" in volume:
            claim = volume["persistentVolumeClaim"]["claimName"]
            path = f"/api/v1/namespaces/{self._namespace}/persistentvolumeclaims/{claim}"
            return self._machines.volume(ask("GET", path)["metadata"]["uid"])
        folder = self._machines.folder / "secrets" / f"{network}-{volume['name']}"
        folder.mkdir(exist_ok=True)
        self._secrets[folder] = volume["secret"]
        self._write_secrets()
        return folder

    def _secret(self, name: str) -> dict[str, bytes]:
        data = ask("GET", f"/api/v1/namespaces/{self._namespace}/secrets/{name}")["data"]
        return {key: base64.b64decode(encoded) for key, encoded in data.items()}

    def _write_secrets(self) -> None:
        for folder, secret in self._secrets.items():
            files = self._secret(secret["secretName"])
            if "items" in secret:
                files = {item["path"]: files[item["key"]] for item in secret["items"]}
            for gone in {path.name for path in folder.iterdir()} - set(files):
                (folder / gone).unlink()
            for file, content in files.items():
                if (folder / file).exists() and (folder / file).read_bytes() == content:
                    continue
                new = folder / ".new"
                new.write_bytes(content)
                os.chown(new, 0, USER)
                new.chmod(0o440)
                new.rename(folder / file)

    def _environment(self, container: dict[str, Any]) -> dict[str, str]:
        known = {
            "PATH": f"{Path(sys.executable).parent}:/usr/bin",
            "RAFTQ_DATA_DIR": "/var/lib/raftq",  # the image sets it
        }
        for each in container["env"]:
            if source := each.get("valueFrom", {}).get("secretKeyRef"):
                known[each["name"]] = self._secret(source["name"])[source["key"]].decode()
                continue
            value = each.get("value", self.name)  # the only other source is the pod's name
            known[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: known[found[1]], value)
        return known

    def _probe(self) -> bool:
        wanted = self._container["readinessProbe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
        url = f"https://{self.address}:{ports[wanted['port']]}{wanted['path']}"
        try:
            with urlopen(url, timeout=5, context=UNVERIFIED):
                return True
        except OSError:
            return False

    def _report(self, *, is_ready: bool) -> None:
        if self._reported == (is_ready, self.address):
            return
        self._reported = is_ready, self.address
        self.is_ready = is_ready
        self._machines.write_hosts()
        status = {
            "phase": "Running",
            "podIP": self.address,
            "podIPs": [{"ip": self.address}] if self.address else None,
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
        }
        try:
            ask("PATCH", f"{self._path}/status", {"metadata": {"uid": self._uid}, "status": status})
        except HTTPError as error:
            if error.code not in {404, 409}:
                raise
