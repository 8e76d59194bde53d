"""Procedures with values of their real size. Run with ``scripts/e2e large-values``."""

from contextlib import ExitStack
from pathlib import Path

from tests.integration.cluster.procedure_site import Site, move_prefix

import raftq


def test_large_value_survives_a_prefix_move_an_export_and_a_restart(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site, value = Site(tmp_path, stack), "abcd" * 4_000_000
        (main,), (far,) = move_prefix(site)
        with raftq.Client(far.text_url) as client:
            client.put("/large/q", value)
        site.raftq(main, "cluster", "move", "large", "far")
        site.raftq(far, "export", "--stale", "file")
        site.raftq(new := site.node("new"), "import", "file")
        new.kill()
        for node in (main, new.start()):
            with raftq.Client(node.text_url) as client:
                assert [task.value == value for task in client.tasks("/large/q")] == [True]
