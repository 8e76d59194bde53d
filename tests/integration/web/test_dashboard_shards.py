"""The dashboard says when a shard is missing from what it shows."""

from pathlib import Path

import pytest
from playwright.sync_api import expect
from tests.support.apps.web_shop import WAIT_MS, Shop
from tests.support.in_process.shard_pair import SECRET
from tests.support.processes.node import NodeProcess

from free_ports import free_ports
from raftq import Client


@pytest.mark.weekly
def test_failed_page_gives_no_all_clear_while_shard_is_down(shop: Shop, tmp_path: Path) -> None:
    main, mail = (f"127.0.0.1:{port}" for port in free_ports(2))
    file = tmp_path / "shards.toml"
    file.touch(0o600)
    shards = f'[main]\nnodes = ["{main}"]\n[mail]\nnodes = ["{mail}"]\nprefixes = ["mail"]\n'
    file.write_text(f'secret = "{SECRET}"\n{shards}')
    flags = "--shards", str(file), "--shard"
    with (
        NodeProcess(tmp_path / "main", *flags, "main", "--peer", main) as node,
        Client(node.text_url) as client,
    ):
        notices = Shop(node, client, shop.browser).open("failed.html").locator(".notices")
        expect(notices).to_contain_text("the shard mail")
        with NodeProcess(tmp_path / "mail", *flags, "mail", "--peer", mail):
            expect(notices).to_be_empty(timeout=WAIT_MS)
