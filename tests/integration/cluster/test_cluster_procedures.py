"""Real nodes do what each cell of the table in ``tests/support/procedures.md`` says.

Each store gets a customer's data that no other store has. After a procedure, the test observes which nodes serve that
data and which files contain it, names that with one of the table's words, and compares the row.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest
from tests.integration.cluster.procedure_site import (
    CUSTOMER,
    FOLDERS,
    QUEUE,
    After,
    Site,
    has_no_gaps,
    is_served,
    move_prefix,
)
from tests.support.procedures import expected_table
from tests.support.processes.cluster import until
from tests.support.processes.hasty_raftqd import POISONED
from tests.support.processes.node import NodeProcess

import raftq
from free_ports import free_address


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


# --- the procedures, as the manual describes them ---------------------------------------------------


def replace_a_node(site: Site) -> After:
    cluster = site.filled_cluster()
    cluster.kill(dead := cluster.follower())
    new = cluster.join("n4")
    site.raftq(new, "cluster", "replace", dead, "n4", "--yes")
    until(lambda: has_no_gaps(new), "the new node has filled its history")
    return After(new=[new])


def with_second_node(site: Site) -> After:
    """Start the directory ``new``, and add a node to it."""
    first = site.node("new", "--peer", peer := free_address(), "--join", "wait")
    assert has_no_gaps(first)
    second = site.node("joined", "--join", peer)
    until(lambda: has_no_gaps(second), "the second node has filled its history")
    return After(new=[first, second])


def force_new_cluster(site: Site) -> After:
    cluster = site.filled_cluster(2)
    cluster.kill()
    site.raftqd(cluster["n1"], "force-new-cluster", "new", "--yes")
    return with_second_node(site)


def recover(site: Site) -> After:
    node = site.filled_cluster(1, **{POISONED: "1"})["n1"]
    with raftq.Client(node.text_url, timeout=1) as client, pytest.raises(raftq.RaftqError):
        client.put("/poison", 1)
    node.wait()
    (entry,) = set(re.findall(r"raftqd recover (\d+)", node.logs()))
    site.raftqd(node, "recover", entry, "--new-data-dir", "new", "--yes", **{POISONED: "1"})
    return with_second_node(site)


def export_and_import(site: Site) -> After:
    site.raftq(site.filled_cluster(1)["n1"], "export", "file")
    site.raftq(new := site.node("new"), "import", "file")
    return After(new=[new])


def backup_and_restore_history(site: Site) -> After:
    site.raftqd(site.filled_cluster(1)["n1"], "history", "backup", "file")
    new = list(site.cluster("new", 2).nodes.values())
    site.raftqd(new[0], "history", "restore", "file")
    until(lambda: is_served("history", new[1]), "the other node has the records")
    return After(new=new)


def replace_by_import(site: Site, node: NodeProcess) -> None:
    site.raftq(empty := site.node("empty"), "export", "file")
    empty.kill()
    site.raftq(node, "import", "file", "--replace", "--yes")


def erase(site: Site, node: NodeProcess) -> None:
    with raftq.Client(node.text_url) as client:
        for task in list(client.tasks(QUEUE)):
            client.delete(task)
    site.raftq(node, "history", "--text", CUSTOMER, "--delete", "--yes")


def until_purged(nodes: Sequence[NodeProcess]) -> None:
    until(lambda: all("purged erased" in node.logs() for node in nodes), "all nodes have purged")


def in_place(
    *steps: Callable[[Site, NodeProcess], None], is_one_down: bool = False
) -> Callable[[Site], After]:
    def procedure(site: Site) -> After:
        cluster = site.filled_cluster(3 if is_one_down else 1)
        leader, nodes = cluster.leader(), list(cluster.nodes.values())
        late = cluster.follower() if is_one_down else leader
        if is_one_down:
            cluster.kill(late)
        for step in steps:
            step(site, cluster[leader])
        if is_one_down:
            cluster.start(late)
        if erase in steps:
            assert not is_served("history", cluster[late])
            until_purged(nodes)
        return After(old=nodes)

    return procedure


PROCEDURES: Final[dict[str, Callable[[Site], After]]] = {
    "Replace a node": replace_a_node,
    "force-new-cluster": force_new_cluster,
    "recover": recover,
    "Export and import": export_and_import,
    "History backup and restore": backup_and_restore_history,
    "import --replace": in_place(replace_by_import),
    "import --replace, one node down": in_place(replace_by_import, is_one_down=True),
    "Prefix move": move_prefix,
    "Erasure": in_place(erase),
    "Erasure, one node down": in_place(erase, is_one_down=True),
    "Erasure, then import --replace, one node down": in_place(
        erase, replace_by_import, is_one_down=True
    ),
}


def test_procedures_cover_the_table() -> None:
    assert {name.partition(",")[0] for name in PROCEDURES} == expected_table().keys()
    assert all(row.keys() == FOLDERS.keys() for row in expected_table().values())


@pytest.mark.parametrize("name", PROCEDURES)
def test_procedure_does_with_each_store_what_the_table_says(name: str, site: Site) -> None:
    after = PROCEDURES[name](site)
    for store, cell in expected_table()[name.partition(",")[0]].items():
        # A compaction can remove deleted data at any time.
        assert after.word_for(store) in {cell, cell.replace("deleted", "purged")}, store


def test_erasure_purges_the_shard_that_a_prefix_has_left(site: Site) -> None:
    (main,), (far,) = move_prefix(site)
    erase(site, far)
    until_purged([main, far])
    assert {After(old=[main, far]).word_for(store) for store in FOLDERS} == {"purged"}
