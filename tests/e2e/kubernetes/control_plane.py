"""The API server, controllers and scheduler of Kubernetes, in this network namespace."""

import json
import os
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final
from urllib.error import URLError
from urllib.request import Request, urlopen

from tests.support.processes.cluster import until

PROGRAMS: Final = Path(os.environ["KUBERNETES_PROGRAMS"])
URL: Final = "https://127.0.0.1:6443"
ADDRESS: Final = "10.9.0.1"
UNVERIFIED: Final = ssl._create_unverified_context()
_TOKEN: Final = "admin"
_CONFIG: Final = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [{"name": "c", "cluster": {"server": URL, "insecure-skip-tls-verify": True}}],
    "users": [{"name": "u", "user": {"token": _TOKEN}}],
    "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
    "current-context": "x",
}
_COMMANDS: Final = {
    "etcd": "--unsafe-no-fsync --data-dir etcd",
    "kube-apiserver": "--etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1"
    f" --advertise-address {ADDRESS} --cert-dir certs --service-cluster-ip-range 10.96.0.0/16"
    " --token-auth-file tokens.csv --authorization-mode RBAC --service-account-key-file key.pem"
    " --service-account-signing-key-file key.pem"
    " --service-account-issuer https://kubernetes.default.svc",
    # The stand-in for kubelet sends no heartbeats.
    "kube-controller-manager": "--kubeconfig config --cert-dir certs --leader-elect=false"
    " --service-account-private-key-file key.pem --controllers=*,-node-lifecycle-controller",
    "kube-scheduler": "--kubeconfig config --cert-dir certs --leader-elect=false",
}


def ask(method: str, path: str, body: object = None) -> dict[str, Any]:
    """Send a request to the API server. PATCH merges the body into the object."""
    kind = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": f"Bearer {_TOKEN}", "Content-Type": f"application/{kind}"}
    data = None if body is None else json.dumps(body).encode()
    request = Request(URL + path, data, headers, method=method)
    with urlopen(request, timeout=60, context=UNVERIFIED) as answer:
        found: dict[str, Any] = json.load(answer)
    return found


def _answers(path: str) -> bool:
    request = Request(URL + path, headers={"Authorization": f"Bearer {_TOKEN}"})
    try:
        with urlopen(request, timeout=60, context=UNVERIFIED):
            return True
    except URLError:
        return False


@contextmanager
def control_plane(folder: Path) -> Iterator[None]:
    """Run it, with its files in a folder, where ``config`` is that for kubectl."""
    (folder / "tokens.csv").write_text(f'{_TOKEN},admin,1,"system:masters"\n')
    (folder / "config").write_text(json.dumps(_CONFIG))
    key = ("openssl", "genrsa", "-out", "key.pem", "2048")
    subprocess.run(key, cwd=folder, check=True, capture_output=True)
    with ExitStack() as stack:
        for name, flags in _COMMANDS.items():
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            command = [PROGRAMS / name, *flags.split()]
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            if name == "kube-apiserver":  # the next ones do not wait for it for long
                until(lambda: _answers("/readyz"), "the API server answers")
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        until(lambda: _answers(account), "the controllers have made what pods need")
        yield


def add_machine(name: str, taints: Sequence[dict[str, str]] = ()) -> None:
    """Tell the scheduler of a machine."""
    room = {"cpu": "8", "memory": "16Gi", "pods": "20"}
    status = {
        "capacity": room,
        "allocatable": room,
        "conditions": [{"type": "Ready", "status": "True"}],
    }
    labels = {"kubernetes.io/hostname": name}
    ask("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
    # A new machine has the taint "not ready", which the controller left out would remove.
    ask("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": list(taints)}})
