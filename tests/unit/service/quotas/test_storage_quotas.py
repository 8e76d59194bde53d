"""The bytes, tasks and settings of one prefix: its share, its cap, and the operators' reserve."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.node import RAFT, ManualClock, RunningNode, running, stored_in
from tests.support.in_process.shard_pair import joined_shards

from raftq.wire.formats import decode, encode
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.store import TokensError, TokenStore
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.status import NodeLimit
from raftq_cluster.core import queries
from raftq_cluster.core.tables.settings import MAX_PATTERNS
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas import storage
from raftq_cluster.service.quotas.tenants import Quota
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

LIMITS: Final = Limits(max_stored_bytes=2**20)
LARGE: Final = "x" * 10_000


async def ask(service: Any, verb: str, **fields: Any) -> str:
    """Return "ok", or the refusal's code and detail."""
    document = decode(encode(fields), VERBS[verb].request)
    try:
        await call(service, VERBS[verb], document)
    except Refusal as refusal:
        return f"{refusal.code}: {refusal.detail}"
    return "ok"


async def insert(service: Any, queue: str, value: str = LARGE, **fields: Any) -> str:
    return await ask(service, "modify", inserts=[{"queue": queue, "value": value, **fields}])


async def fill(service: Any, queue: str, value: str = LARGE) -> int:
    """Insert until the node refuses, and return the number of tasks."""
    for count in range(1_000):
        if (answer := await insert(service, queue, value, id=f"{queue}-{count}"[1:])) != "ok":
            assert answer.startswith("store_full"), answer
            return count
    pytest.fail(f"{queue} has no limit")


class Teams:
    """The services of two teams, of a token that may insert everywhere, and of an operator."""

    def __init__(self, node: RunningNode) -> None:
        self.node = node
        self.blog, self.shop, self.anywhere, self.wildcard, self.ops = (
            node.authenticator.admit(secret_of(name)).service
            for name in ("blog", "shop", "anywhere", "wildcard", "ops")
        )


@asynccontextmanager
async def teams(folder: Path, quota: str = "", limits: Limits = LIMITS) -> AsyncIterator[Teams]:
    tokens = Tokens(
        folder,
        blog=["all:/blog/*"],
        shop=["all:/shop/*"],
        anywhere=["insert,admin:*"],
        wildcard=["all:/b*"],
        ops=["all:*"],
    )
    async with running(ManualClock(), limits=limits, tokens=tokens.store) as node:
        if quota:  # while the node runs
            tokens.path.write_text(f'{tokens.path.read_text()}[[quota]]\nprefix = "/blog"\n{quota}')
            tokens.store.refresh(always=True)
        yield Teams(node)


@pytest.mark.asyncio
async def test_share_leaves_capacity_for_other_prefixes(tmp_path: Path) -> None:
    async with teams(tmp_path) as team:
        assert await fill(team.blog, "/blog/comments") == 82  # 7/8 of 15/16 of 1 MiB
        assert "the prefix /blog has used its quota" in await insert(team.blog, "/blog/other")
        assert await fill(team.shop, "/shop/orders") == 10


@pytest.mark.asyncio
async def test_docs_can_use_headroom_because_a_worker_may_store_a_result_first(
    tmp_path: Path,
) -> None:
    async with teams(tmp_path) as team:
        await fill(team.blog, "/blog/comments")
        doc = {"namespace": "/blog/results", "key": "k", "value": LARGE}
        answers = [await ask(team.blog, "modify", doc_inserts=[doc]) for _ in range(4)]
        assert [answer.partition(":")[0] for answer in answers] == ["ok"] * 3 + ["store_full"]


@pytest.mark.asyncio
async def test_share_counts_operations_in_flight(tmp_path: Path) -> None:
    with stored_in(RAFT):
        async with teams(tmp_path) as team:
            answers = await asyncio.gather(*(insert(team.blog, "/blog/a") for _ in range(200)))
            assert answers.count("ok") == 82
            assert await insert(team.shop, "/shop/orders") == "ok"


@pytest.mark.asyncio
async def test_share_applies_to_idempotency_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "MIN_KEY_BYTES", 0)
    async with teams(tmp_path, limits=Limits(max_stored_bytes=50_000)) as team:
        deletes = [{"id": "missing", "version": 1}]  # a refusal is stored under its key too
        for number in range(200):
            answer = await ask(team.blog, "modify", idempotency_key=f"k{number}", deletes=deletes)
        assert "the token blog has used its quota" in answer
        for service in (team.shop, team.ops):
            inserts = [{"queue": "/shop/orders"}]
            assert await ask(service, "modify", idempotency_key="k", inserts=inserts) == "ok"


@pytest.mark.asyncio
async def test_share_applies_to_receipts_of_signals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "MIN_KEY_BYTES", 0)
    workflow = {"queue": "/blog/a", "id": "w", "key": "k", "kind": "workflow"}
    async with teams(tmp_path, limits=Limits(max_stored_bytes=50_000)) as team:
        assert await ask(team.blog, "modify", inserts=[workflow]) == "ok"
        for number in range(200):
            post = {"queue": "/blog/a", "key": "k", "name": "s", "signal_id": str(number)}
            answer = await ask(team.blog, "modify", posts=[post])
        assert "the token blog has used its quota" in answer
        assert await insert(team.shop, "/shop/orders") == "ok"


@pytest.mark.asyncio
async def test_share_applies_to_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with teams(tmp_path, limits=Limits(min_disk_free_bytes=100_000)) as team:
        load = team.node.backend.load

        def on_small_disk() -> Any:
            value_bytes = load().value_bytes
            room = NodeLimit(2**20 - 100_000 - value_bytes, "n2")
            return load()._replace(stored_bytes=value_bytes, disk_room=room)

        monkeypatch.setattr(team.node.backend, "load", on_small_disk)
        await fill(team.blog, "/blog/a")
        assert "min_disk_free_bytes" in await insert(team.blog, "/blog/a")
        assert await insert(team.shop, "/shop/orders") == "ok"


@pytest.mark.asyncio
async def test_share_applies_to_database(tmp_path: Path) -> None:
    async with teams(tmp_path, limits=Limits(max_database_bytes=2**20)) as team:
        await fill(team.blog, "/blog/a")
        assert "max_database_bytes" in await insert(team.blog, "/blog/a")
        assert await insert(team.shop, "/shop/orders") == "ok"
        await fill(team.ops, "/ops/a")
        assert "max_database_bytes" in await insert(team.ops, "/ops/a")


@pytest.mark.asyncio
async def test_reserve_stays_free_for_operators(tmp_path: Path) -> None:
    async with teams(tmp_path) as team:
        for number in range(10):
            await fill(team.anywhere, f"/{number}/a")
        assert (await insert(team.shop, "/shop/orders")).startswith("store_full")
        assert await fill(team.ops, "/0/repair") >= 6  # 1/16 of 1 MiB


@pytest.mark.asyncio
async def test_settings_have_share_and_reserve(tmp_path: Path) -> None:
    async def configure_all(service: Any, pattern: str) -> int:
        for count in range(MAX_PATTERNS):
            if await ask(service, "configure", pattern=pattern.format(count), paused=True) != "ok":
                return count
        pytest.fail("settings have no quota")

    async with teams(tmp_path, limits=Limits()) as team:
        assert await configure_all(team.blog, "/blog/{}") == 1_640
        assert await ask(team.blog, "configure", pattern="/blog/0", paused=False) == "ok"
        assert await ask(team.shop, "configure", pattern="/shop/*", paused=True) == "ok"
        await configure_all(team.anywhere, "/{}")
        assert await ask(team.ops, "configure", pattern="/blog/*", paused=True) == "ok"


@pytest.mark.parametrize(
    ("quota", "count"), [("max_tasks = 3", 3), ('max_stored_bytes = "64KiB"', 6)]
)
@pytest.mark.asyncio
async def test_cap_limits_prefix_for_every_client(tmp_path: Path, quota: str, count: int) -> None:
    async with teams(tmp_path, quota, Limits()) as team:
        assert await fill(team.blog, "/blog/a") == count
        assert "for the prefix /blog" in await insert(team.ops, "/blog/b")
        assert await insert(team.shop, "/shop/orders") == "ok"
        first = {"id": "blog/a-0", "version": 0}
        assert await ask(team.blog, "modify", deletes=[first]) == "ok"
        assert await insert(team.blog, "/blog/b") == "ok"


@pytest.mark.asyncio
async def test_cap_counts_keys_of_tasks(tmp_path: Path) -> None:
    async with teams(tmp_path, "max_stored_bytes = 1500", Limits()) as team:
        answers = [await insert(team.blog, "/blog/a", "", key=digit * 256) for digit in "123"]
    assert [answer.partition(":")[0] for answer in answers] == ["ok", "ok", "store_full"]


@pytest.mark.asyncio
async def test_forbidden_change_neither_uses_nor_reveals_quota_of_other_prefix(
    tmp_path: Path,
) -> None:
    with stored_in(RAFT):
        async with teams(tmp_path, 'max_stored_bytes = "16KiB"', Limits()) as team:
            await insert(team.shop, "/shop/a", "", id="own")
            await insert(team.blog, "/blog/a", "", id="hidden")
            move = {"id": "own", "version": 0, "queue": "/blog/a", "value": LARGE}
            probe = {"id": "hidden", "version": 0, "value": LARGE * 10}
            answers = await asyncio.gather(
                ask(team.shop, "modify", changes=[move]),
                insert(team.blog, "/blog/a"),
                ask(team.shop, "modify", changes=[probe]),
            )
    assert [answer.partition(":")[0] for answer in answers] == ["forbidden", "ok", "dependency"]


@pytest.mark.asyncio
async def test_prefix_over_quota_can_finish_tasks_with_bounded_growth(tmp_path: Path) -> None:
    async with teams(tmp_path, 'max_stored_bytes = "64KiB"', Limits()) as team:
        await fill(team.blog, "/blog/a")
        tasks = [{"id": f"blog/a-{number}", "version": 0} for number in range(6)]

        async def change(task: dict[str, Any], **fields: Any) -> str:
            return await ask(team.blog, "modify", changes=[task | fields])

        follow_up = [{"queue": "/blog/next", "value": LARGE}]
        assert await ask(team.blog, "modify", deletes=tasks[:1], inserts=follow_up) == "ok"
        assert await change(tasks[3], value=LARGE * 4) == "ok"
        assert (await change(tasks[1], value=LARGE * 2)).startswith("store_full")
        assert await change(tasks[1], queue="/blog/a/err", err="x" * 30_000) == "ok"
        # Error texts cannot take it beyond the hard limit.
        assert (await change(tasks[2], err="x" * 60_000)).startswith("store_full")
        assert await change(tasks[2], queue="/blog/a/err") == "ok"


@pytest.mark.asyncio
async def test_node_warns_after_refusal_without_naming_the_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with teams(tmp_path, "max_tasks = 1", Limits()) as team:
        assert team.shop.cluster().warnings == ()
        await fill(team.blog, "/blog/a")
        (warning,) = team.shop.cluster().warnings
        assert "storage quota" in warning
        assert "blog" not in warning
        later_ms = team.node.backend.now_ms() + storage.WARNING_MS
        monkeypatch.setattr(team.node.backend, "now_ms", lambda: later_ms)
        assert team.shop.cluster().warnings == ()


@pytest.mark.asyncio
async def test_cap_applies_to_operations_from_other_shard() -> None:
    async with joined_shards(mail="mail") as shards:
        shards.own("mail").storage.enable({"mail": Cap(max_tasks=2)})
        assert await fill(shards["main"], "/mail/out") == 2


@pytest.mark.asyncio
async def test_forwarded_read_uses_quota_of_its_token() -> None:
    async with joined_shards(mail="mail") as shards:
        await shards["main"].read(queries.Queues(("/mail/",), (), 10), tenant="team")
        assert set(shards.own("mail").quotas.slow_reads) >= {"team"}


@pytest.mark.asyncio
async def test_node_without_tokens_has_no_storage_quotas() -> None:
    async with running(ManualClock(), limits=LIMITS) as node:
        assert await fill(node.service, "/blog/a") == 101


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        ('prefix = "/blog/a"', "first segment"),
        ('prefix = "/blog*"', "first segment"),
        ('prefix = "/blog"\nmax_stored_bytes = "1 GB"', "not a size"),
        ('prefix = "/blog"\n[[quota]]\nprefix = "blog"', "the same prefix"),
    ],
)
def test_token_store_rejects_invalid_quota(tmp_path: Path, entry: str, why: str) -> None:
    (tmp_path / "tokens.toml").write_text(f"[[quota]]\n{entry}")
    with pytest.raises(TokensError, match=why):
        TokenStore(tmp_path / "tokens.toml")


def test_quota_keeps_reserve_for_operators() -> None:
    quota = Quota("max_connections", 640, "too many connections")
    admitted = [quota.acquire(f"tenant-{number}") is None for number in range(640)]
    assert sum(admitted) == 630
    assert quota.acquire("*ops") is None


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["task", "doc"])
async def test_cap_credits_shrinking_to_only_one_request_in_flight(
    tmp_path: Path, kind: str
) -> None:
    names = {"queue": "/blog/a"} if kind == "task" else {"namespace": "/blog/a"}
    inserts, changes = ("inserts", "changes") if kind == "task" else ("doc_inserts", "doc_changes")
    with stored_in(RAFT):
        async with teams(tmp_path, "max_stored_bytes = 50_000") as team:
            large = names | {"id": "a", "value": LARGE + "x" * 1_000}
            await ask(
                team.blog, "modify", **{inserts: [large | ({"key": "k"} if kind == "doc" else {})]}
            )

            def shrink_and_insert(version: int) -> Any:
                change = names | {"id": "a", "version": version, "value": 0}
                insert = {"queue": "/blog/b", "value": LARGE}
                return ask(team.blog, "modify", inserts=[insert], **{changes: [change]})

            answers = await asyncio.gather(*map(shrink_and_insert, range(30)))
            assert 1 <= answers.count("ok") <= 8  # with the headroom of work in progress


@pytest.mark.asyncio
async def test_problems_name_only_the_large_queues_that_a_token_may_read(tmp_path: Path) -> None:
    async with teams(tmp_path) as team:
        await insert(team.shop, "/shop/orders")
        await fill(team.blog, "/blog/a")
        for service, names_blog in ((team.ops, True), (team.shop, False)):
            told = repr((await find_problems(service))[1])
            assert ("/shop/orders" in told, "/blog/a" in told) == (True, names_blog)


@pytest.mark.parametrize("token", ["blog", "wildcard", "ops"])
@pytest.mark.parametrize("max_caps_sent", [0, 4])
@pytest.mark.asyncio
async def test_cap_applies_to_changes_of_tasks_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, token: str, max_caps_sent: int
) -> None:
    monkeypatch.setattr(storage, "MAX_CAPS_SENT", max_caps_sent)
    with stored_in(RAFT):
        async with teams(tmp_path, "max_stored_bytes = 50_000", Limits()) as team:
            service, ids = getattr(team, token), list(map(str, range(30)))
            changes = [{"id": id_, "version": 0, "value": LARGE} for id_ in ids]
            answers = await asyncio.gather(
                ask(service, "modify", inserts=[{"queue": "/blog/a", "id": id_} for id_ in ids]),
                *(ask(service, "modify", changes=[change]) for change in changes),
            )
    assert answers.count("ok") == 1 + 6  # 1.5 times the cap


@pytest.mark.parametrize(("max_caps_sent", "code"), [(0, "unavailable"), (4, "store_full")])
@pytest.mark.asyncio
async def test_cap_applies_to_task_whose_move_from_another_prefix_is_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_caps_sent: int, code: str
) -> None:
    monkeypatch.setattr(storage, "MAX_CAPS_SENT", max_caps_sent)
    with stored_in(RAFT):
        async with teams(tmp_path, "max_stored_bytes = 1_000", Limits()) as team:
            await insert(team.wildcard, "/books/a", "", id="a")
            changes = [{"version": 0, "queue": "/blog/a"}, {"version": 1, "value": LARGE}]
            answers = await asyncio.gather(
                *(ask(team.wildcard, "modify", changes=[{"id": "a"} | one]) for one in changes)
            )
    assert [answer.partition(":")[0] for answer in answers] == ["ok", code]


@pytest.mark.asyncio
async def test_cap_counts_requests_in_flight_at_other_nodes() -> None:
    with stored_in(RAFT):
        async with running(ManualClock()) as node:
            services = [node.service, Service(node.backend)]  # neither knows the other's requests
            for service in services:
                service.storage.enable({"blog": Cap(max_tasks=3)})
            answers = await asyncio.gather(*(insert(one, "/blog/a") for one in services * 5))
    assert answers.count("ok") == 3


@pytest.mark.asyncio
async def test_cap_counts_deletions_in_the_history(tmp_path: Path) -> None:
    async with teams(tmp_path, "max_stored_bytes = 4_000", Limits()) as team:
        erase = {"queue": "/blog/a", "text": "x" * 1_000}
        answers = [await ask(team.blog, "delete_history", **erase) for _ in range(5)]
        assert [answer.partition(":")[0] for answer in answers] == ["ok"] * 4 + ["store_full"]
        assert (await insert(team.blog, "/blog/a", "")).startswith("store_full")
        assert await ask(team.shop, "delete_history", queue="/shop/a", text="ada") == "ok"
