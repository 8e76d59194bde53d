"""Real nodes do what each cell of the table in ``docs/procedures.md`` says.

Each store gets a customer's data that no other store has. After a procedure, the test observes which nodes serve that
data and which files contain it, names that with one of the table's words, and compares the row.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from tests.support.in_process.shard_pair import SECRET
from tests.support.procedures import manual_table
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.processes.hasty_raftqd import LARGE_VALUE_BYTES, POISONED, PROGRAM, SEGMENT_BYTES
from tests.support.processes.node import NodeProcess, run_module, run_raftq

import raftq
from free_ports import free_address

QUEUE: Final = "/shop/orders"
FOLDERS: Final = {
    "log": "journal",
    "snapshot": "snapshots",
    "values": "values",
    "large values": "values",
    "history": "history",
}
# An erasure keeps its search text, so the test searches for ``CUSTOMER`` and looks for the rest in the files.
CUSTOMER: Final = "ada@example.org"
SECRETS: Final = {store: f"the secret in the {store}" for store in FOLDERS}
SIZES: Final = {"values": 2_000, "large values": LARGE_VALUE_BYTES}


def value_for(store: str) -> str:
    return f"{CUSTOMER}: {SECRETS[store]}".center(SIZES.get(store, 0))


def places_of(store: str, node: NodeProcess) -> set[str]:
    """Return the entries of a node's data directory that contain a store's secret."""
    while True:
        try:
            files = [path for path in node.data_dir.rglob("*") if path.is_file()]
            found = [path for path in files if SECRETS[store].encode() in path.read_bytes()]
        except FileNotFoundError:  # the node has deleted or renamed it
            continue
        return {path.relative_to(node.data_dir).parts[0] for path in found}


def is_served(store: str, node: NodeProcess) -> bool:
    with raftq.Client(node.text_url) as client:
        items = client.search_history(QUEUE).records if store == "history" else client.tasks(QUEUE)
        return value_for(store) in [item.value for item in items]


def has_no_gaps(node: NodeProcess) -> bool:
    with raftq.Client(node.text_url) as client:
        return not client.search_history().gaps


def fill_stores(nodes: Sequence[NodeProcess]) -> None:
    """Put one secret into each store of these nodes of one cluster."""
    with raftq.Client(nodes[0].text_url) as client:
        client.configure(QUEUE, history="1d")
        client.delete(client.put(QUEUE, value_for("history")))
        client.put(QUEUE, value_for("snapshot"))
        client.put(QUEUE, value_for("large values"))
        # The neighbour keeps most of the value file in use.
        values = [raftq.Insert(QUEUE, value_for("values")), raftq.Insert("/other", "x" * 20_000)]
        client.modify(inserts=values)
        # The second snapshot frees the segment of the first. A large value would cause a third when it moves to disk.
        for size in (SEGMENT_BYTES, 2 * SEGMENT_BYTES):
            old = {path for node in nodes for path in node.data_dir.glob("snapshots/*")}
            client.put("/other", 1, headers={"padding": "x" * size})
            until(lambda old=old: not any(map(Path.exists, old)), "all nodes have a new snapshot")
        assert all(map(has_no_gaps, nodes))  # a search makes a node write its history
        client.put(QUEUE, value_for("log"))
    # A new folder is a new store, which the table must have.
    assert {it.name for it in nodes[0].data_dir.iterdir() if it.is_dir()} == {*FOLDERS.values()}
    until(
        lambda: all(places_of(it, node) == {FOLDERS[it]} for it in FOLDERS for node in nodes),
        "each secret is only in its store",
    )


class After(NamedTuple):
    """The running nodes after a procedure: those that had the data, and those that did not exist or did not own it."""

    old: Sequence[NodeProcess] = ()
    new: Sequence[NodeProcess] = ()

    def word_for(self, store: str) -> str:
        """Return the table's word for what has happened to a store. All nodes must agree."""
        if self.new:
            (is_there,) = {bool(places_of(store, node)) for node in self.new}
            (served,) = {is_served(store, node) for node in self.new}
            if is_there and served:
                return "moved" if any(map(is_empty, self.old)) else "copied"
            if not is_there and not served:
                return "not copied"
        (served,) = {is_served(store, node) for node in self.old}
        if served:
            return "kept"
        return "deleted" if any(places_of(store, node) for node in self.old) else "purged"


def is_empty(node: NodeProcess) -> bool:
    """Return whether the node's own shard has lost the queue."""
    exported = node.data_dir.with_suffix(".export")
    exported.unlink(missing_ok=True)
    run_raftq("--url", node.text_url, "export", "--stale", str(exported), cwd=exported.parent)
    return CUSTOMER.encode() not in exported.read_bytes()


class Site:
    """Starts nodes in a folder and runs commands there. All nodes end with the test."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack

    def cluster(self, name: str, count: int, **env: str) -> ClusterProcess:
        (self.folder / name).mkdir()
        cluster = ClusterProcess(self.folder / name, count, program=PROGRAM, env=env)
        self._stack.callback(cluster.kill)
        return cluster.start()

    def filled_cluster(self, count: int = 3, **env: str) -> ClusterProcess:
        cluster = self.cluster("old", count, **env)
        fill_stores(list(cluster.nodes.values()))
        return cluster

    def node(self, name: str, *flags: str) -> NodeProcess:
        return self._stack.enter_context(NodeProcess(self.folder / name, *flags, program=PROGRAM))

    def raftq(self, node: NodeProcess, *arguments: str) -> None:
        result = run_raftq("--url", node.text_url, *arguments, cwd=self.folder)
        assert result.returncode == 0, result.stderr

    def raftqd(self, node: NodeProcess, *arguments: str, **env: str) -> None:
        arguments += ("--data-dir", str(node.data_dir))
        result = run_module(PROGRAM, *arguments, cwd=self.folder, env=env)
        assert result.returncode == 0, result.stderr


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
    first = site.node("new", "--peer", peer := free_address())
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


def move_prefix(site: Site) -> After:
    peers = {"main": free_address(), "far": free_address()}
    file = site.folder / "shards.toml"
    file.touch(0o600)
    shards = "".join(f'[{name}]\nnodes = ["{peer}"]\n' for name, peer in peers.items())
    file.write_text(f'secret = "{SECRET}"\n{shards}prefixes = []\n')
    main, far = (
        site.node(name, "--shards", str(file), "--shard", name, "--peer", peer)
        for name, peer in peers.items()
    )
    fill_stores([main])
    site.raftq(main, "cluster", "move", "shop", "far")
    until(lambda: is_empty(main), "the source has dropped its copy")
    return After(old=[main], new=[far])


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


def test_procedures_cover_the_table_of_the_manual() -> None:
    assert {name.partition(",")[0] for name in PROCEDURES} == manual_table().keys()
    assert all(row.keys() == FOLDERS.keys() for row in manual_table().values())


@pytest.mark.parametrize("name", PROCEDURES)
def test_procedure_does_with_each_store_what_the_manual_says(name: str, site: Site) -> None:
    after = PROCEDURES[name](site)
    for store, cell in manual_table()[name.partition(",")[0]].items():
        # A compaction can remove deleted data at any time.
        assert after.word_for(store) in {cell, cell.replace("deleted", "purged")}, store


def test_erasure_purges_the_shard_that_a_prefix_has_left(site: Site) -> None:
    (main,), (far,) = move_prefix(site)
    erase(site, far)
    until_purged([main, far])
    assert {After(old=[main, far]).word_for(store) for store in FOLDERS} == {"purged"}
