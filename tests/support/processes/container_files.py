"""Parse the Dockerfile, the compose file and the Kubernetes manifest, and emulate them without a container engine.

Each container's paths are mapped into a folder, service names become loopback addresses, and everything runs as the
current user. Commands, flags and variables are otherwise used unchanged. A path that cannot be mapped is an error.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml
from dockerfile_parse import DockerfileParser

from tests.support.processes.node import REPOSITORY

DOCKERFILE: Final = REPOSITORY / "Dockerfile"
COMPOSE_FILE: Final = REPOSITORY / "docker-compose.cluster.yml"
KUBERNETES_FILE: Final = REPOSITORY / "deploy" / "kubernetes.yml"
BUILD_S: Final = 400.0  # long enough to install a virtual environment from the package index
# Paths below _OWN_PATHS are mapped into the sandbox, and those below _HOST_PATHS stay unchanged. Any other absolute
# path in a command is an error.
_OWN_PATHS: Final = ("/opt", "/src", "/data", "/var/lib/raftq", "/secrets", "/node", "/deploy")
_HOST_PATHS: Final = ("/usr/local/bin", "/usr/bin", "/bin", "/dev/shm")
_PATH: Final = re.compile(r"(?<![\w./-])/[A-Za-z][\w./-]*")
_EVERY_ADDRESS: Final = "0.0.0.0"


class Instruction(NamedTuple):
    """One line of a Dockerfile."""

    word: str
    value: str


class Dockerfile:
    """The parsed stages of the Dockerfile, and the runtime settings of the final image."""

    def __init__(self) -> None:
        self.stages: list[list[Instruction]] = []
        self.arguments: dict[str, str] = {}
        with DOCKERFILE.open("rb") as file:
            structure = DockerfileParser(fileobj=file).structure
        for line in structure:
            instruction = Instruction(line["instruction"], line["value"])
            if instruction.word == "ARG":
                name, _, default = instruction.value.partition("=")
                self.arguments[name] = default
            elif instruction.word == "FROM":
                self.stages.append([instruction])
            elif instruction.word != "COMMENT":
                self.stages[-1].append(instruction)

    def value_of(self, word: str) -> str:
        """Return the arguments of an instruction, such as ``USER``, that occurs exactly once in the last stage."""
        (value,) = [line.value for line in self.stages[-1] if line.word == word]
        return value

    @property
    def env(self) -> dict[str, str]:
        """The image's environment variables."""
        pairs = (pair.partition("=") for pair in shlex.split(self.value_of("ENV")))
        return {name: value for name, _, value in pairs}

    @property
    def entrypoint(self) -> list[str]:
        """The image's entrypoint command."""
        return list(json.loads(self.value_of("ENTRYPOINT")))

    @property
    def healthcheck(self) -> list[str]:
        """The image's health check command."""
        return list(json.loads(self.value_of("HEALTHCHECK").partition("CMD")[2]))


class Sandbox:
    """A folder that stands for the file system of a container."""

    def __init__(self, root: Path, addresses: Mapping[str, str] | None = None) -> None:
        self.root = root
        self._addresses = dict(addresses or {})  # loopback addresses, by service name

    def path(self, inside: str) -> Path:
        """Return the host path for a path inside the container."""
        assert inside.startswith("/"), inside
        return self.root / inside.lstrip("/")

    def text(self, value: str, own_name: str = "") -> str:
        """Rewrite the container paths and service names in a string, for use on the host.

        0.0.0.0 becomes the address of the service ``own_name``.
        """
        value = _PATH.sub(lambda found: self._path(found[0]), value)
        for name, address in self._addresses.items():
            value = re.sub(rf"(?<![\w.-]){name}(?=:\d)", address, value)
        return value.replace(_EVERY_ADDRESS, self._addresses.get(own_name, _EVERY_ADDRESS))

    def _path(self, value: str) -> str:
        if any(value == head or value.startswith(f"{head}/") for head in _HOST_PATHS):
            return value
        assert any(value == head or value.startswith(f"{head}/") for head in _OWN_PATHS), value
        return str(self.path(value))


def build(dockerfile: Dockerfile, sandbox: Sandbox) -> None:
    """Execute the Dockerfile in a sandbox. All stages share its root, so absolute paths stay valid between them."""
    folder = sandbox.root
    for stage in dockerfile.stages:
        for word, value in stage:
            if word == "WORKDIR":
                folder = sandbox.path(value)
                folder.mkdir(parents=True, exist_ok=True)
            elif word == "COPY":
                _copy(value, folder, sandbox)
            elif word == "RUN":
                _run(sandbox.text(value), folder)


def _copy(value: str, folder: Path, sandbox: Sandbox) -> None:
    words = shlex.split(value)
    from_stage = any(word.startswith("--from=") for word in words)
    *sources, target = [word for word in words if not word.startswith("--")]
    for source in sources:
        there = sandbox.path(source) if from_stage else REPOSITORY / source
        here = sandbox.path(target) if target.startswith("/") else folder / target
        if there.is_file():
            shutil.copy2(there, here)
        elif there != here:
            shutil.copytree(there, here, dirs_exist_ok=True)


def _run(command: str, folder: Path) -> None:
    python = str(Path(sys.executable).parent)  # this Python replaces that of the base image
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    subprocess.run(
        ["sh", "-euc", command],
        cwd=folder,
        # Skip pip's bytecode compilation to save time: a node imports only a tenth of the installed modules.
        env={**env, "PIP_COMPILE": "0", "PATH": f"{python}:/usr/local/bin:/usr/bin:/bin"},
        stdin=subprocess.DEVNULL,
        timeout=BUILD_S,
        check=True,
    )


class Container:
    """The command, environment and file system with which a container runs as a local process."""

    def __init__(self, name: str, service: Mapping[str, Any], sandbox: Sandbox) -> None:
        self.name = name
        self.sandbox = sandbox
        self._service = service

    def command(self, entrypoint: Sequence[str]) -> list[str]:
        """Return the container's command line. ``entrypoint`` is the image's, which the service may override."""
        words = [*self._service.get("entrypoint", entrypoint), *self._service.get("command", ())]
        return [self.sandbox.text(str(word), self.name) for word in words]

    def environment(self, image_env: Mapping[str, str]) -> dict[str, str]:
        """Return the container's environment variables, with this virtual environment first on ``PATH``."""
        programs = str(Path(sys.executable).parent)
        given = {**image_env, **self._service.get("environment", {})}
        own = {name: self.sandbox.text(str(value), self.name) for name, value in given.items()}
        kept = {name: os.environ[name] for name in ("HOME", "LANG") if name in os.environ}
        return {**kept, **own, "PATH": f"{programs}:/usr/local/bin:/usr/bin:/bin"}


class Compose:
    """The compose file, with its volumes as folders below ``root``."""

    def __init__(self, root: Path, addresses: Mapping[str, str]) -> None:
        self.document: dict[str, Any] = yaml.safe_load(COMPOSE_FILE.read_text(encoding="utf-8"))
        self.services: dict[str, dict[str, Any]] = self.document["services"]
        self._root = root
        self._addresses = addresses

    def container(self, name: str) -> Container:
        """Mount the volumes of a service and return its container."""
        service = self.services[name]
        sandbox = Sandbox(self._root / "containers" / name, self._addresses)
        for mount in service.get("volumes", ()):
            source, inside, *_mode = mount.split(":")
            here = sandbox.path(inside)
            here.parent.mkdir(parents=True, exist_ok=True)
            if not here.is_symlink():
                here.symlink_to(self._source(source))
        return Container(name, service, sandbox)

    def _source(self, source: str) -> Path:
        if source.startswith("./"):
            return REPOSITORY / source
        folder = self._root / "volumes" / source
        folder.mkdir(parents=True, exist_ok=True)
        return folder


class StatefulSet:
    """The pods of the Kubernetes manifest, with their volumes and secrets as folders below ``root``.

    ``addresses`` maps each pod's name in the headless service, such as ``raftq-0.raftq-nodes``, to its address.
    """

    def __init__(self, root: Path, addresses: Mapping[str, str]) -> None:
        text = KUBERNETES_FILE.read_text(encoding="utf-8")
        self.documents: list[dict[str, Any]] = list(yaml.safe_load_all(text))
        (self.document,) = [
            document for document in self.documents if document["kind"] == "StatefulSet"
        ]
        self.pod: dict[str, Any] = self.document["spec"]["template"]["spec"]
        (self.container,) = self.pod["containers"]
        self._root = root
        self._addresses = addresses

    def secret(self, name: str) -> Path:
        """Where the files of a secret are."""
        return self._root / "secrets" / name

    def start(self, number: int) -> Container:
        """Mount the volumes of a pod and return its container."""
        name = f"{self.document['metadata']['name']}-{number}"
        host = f"{name}.{self.document['spec']['serviceName']}"
        own = {**self._addresses, name: self._addresses[host]}
        sandbox = Sandbox(self._root / "pods" / name, own)
        sandbox.root.mkdir(parents=True, exist_ok=True)
        secrets = {volume["name"]: volume["secret"] for volume in self.pod["volumes"]}
        for mount in self.container["volumeMounts"]:
            here = sandbox.path(mount["mountPath"])
            if mount["name"] not in secrets:
                here.mkdir(parents=True, exist_ok=True)
                continue
            secret = secrets[mount["name"]]
            if "subPathExpr" in mount:
                files = {here: mount["subPathExpr"].replace("$(RAFTQ_NODE_ID)", name)}
            else:
                files = {here / item["path"]: item["key"] for item in secret["items"]}
            for path, key in files.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                if not path.is_symlink():
                    path.symlink_to(self.secret(secret["secretName"]) / key)
        return Container(name, {"environment": self._environment(name)}, sandbox)

    def _environment(self, pod: str) -> dict[str, str]:
        """Return a pod's environment variables, with each ``$(NAME)`` expanded from an earlier variable."""
        known: dict[str, str] = {}
        for variable in self.container["env"]:
            if "valueFrom" in variable:
                assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}, (
                    variable
                )
                known[variable["name"]] = pod
            else:
                known[variable["name"]] = re.sub(
                    r"\$\((\w+)\)", lambda found: known[found[1]], variable["value"]
                )
        return known
