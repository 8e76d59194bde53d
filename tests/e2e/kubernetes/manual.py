"""Runs the commands of docs/deploying.md against the control plane, for the scenarios of both backends."""

import os
import re
import subprocess
import sys
from pathlib import Path
from shutil import copytree
from textwrap import dedent
from typing import Any, Final

from tests.e2e.kubernetes.control_plane import PROGRAMS, ask
from tests.support.processes.node import REPOSITORY

# As clients in another namespace write it.
URL: Final = "raftqs://" + ",".join(
    f"raftq-{number}.raftq-nodes.default.svc:7979" for number in range(3)
)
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
        (programs / "helm").symlink_to(PROGRAMS / "helm")
        own = Path(sys.executable).parent
        self._environment = {
            "KUBECONFIG": str(folder / "config"),
            "PATH": f"{programs}:{own}:{os.environ['PATH']}",
        }
        self.certificates = self._folder / "raftq-certs"

    def run(self, script: str) -> str:
        """Run commands, and return what they print."""
        done = subprocess.run(
            ["bash", "-euxc", script],
            cwd=self._folder,
            env=os.environ | self._environment,
            stdout=subprocess.PIPE,
            check=True,
        )
        return done.stdout.decode()

    def refusal(self, command: str) -> str:
        """Run a command that must fail, and return its message."""
        return self.run(f"! {command} 2>&1")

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
