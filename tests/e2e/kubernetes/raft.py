"""The Raft backend, from ``deploy/kubernetes.yml``.

Each situation is one in which a mistake in that file or in the manual would stop the cluster, or mislead an operator.
"""

import ssl
from collections import Counter
from shutil import rmtree
from typing import Final

from tests.e2e.kubernetes.control_plane import ask
from tests.e2e.kubernetes.machines import Machines
from tests.e2e.kubernetes.manual import CYCLES, URL, Operator, pods, say
from tests.support.processes.cluster import until
from tests.support.processes.steady_load import SteadyLoad

NODES: Final = "/apis/apps/v1/namespaces/default/statefulsets/raftq"


def upgrade_while_a_node_is_down(operator: Operator, machines: Machines, load: SteadyLoad) -> None:
    """Kubernetes replaces a healthy pod although another one is down. The pod waits before it stops."""
    machines.halted.add("raftq-0")
    until(lambda: machines.running == 2, "raftq-0 is down")
    machines.fewest = 2
    operator.write("image: raftq:0.3.0", "image: raftq:0.3.1")
    operator.apply()
    until(lambda: "deletionTimestamp" in pods()["raftq-2"]["metadata"], "Kubernetes stops raftq-2")
    load.more(CYCLES)
    machines.halted.clear()
    operator.wait()
    images = {pod["spec"]["containers"][0]["image"] for pod in pods().values()}
    assert images == {"raftq:0.3.1"}, images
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


def run(operator: Operator, machines: Machines) -> None:
    operator.follow("Start the nodes, and check")
    with SteadyLoad(URL) as load:
        load.more(CYCLES)
        say("clients in another namespace can connect")
        upgrade_while_a_node_is_down(operator, machines, load)
        grow_to_five(operator, machines, load)
        shrink_to_three(operator, machines, load)
        renew_certificates(operator, load)
        lose_a_volume(operator, machines, load)
        assert load.failures == [], load.failures
