"""What workers store for ``app.limit``, ``uses=`` and ``on=``, as one version of the code follows another."""

import asyncio
from contextlib import suppress

import pytest
import pytest_asyncio
from msgspec import UNSET
from msgspec.structs import asdict, replace
from tests.support.client.recording_client import RecordingClient
from tests.support.client.releases import TAKEOVER_S, fleet_in_memory

import raftq
from raftq import InvalidRequest, Overloaded, PermissionDenied
from raftq.client.sync_client import bridge_of
from raftq.jobs.definition import spec_of
from raftq.jobs.deploys.declarations import (
    declaration_of,
    declaration_of_limit,
    digest_of,
)
from raftq.jobs.deploys.queue_settings import write_settings
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.live_code import KEY_END, KEY_START
from raftq.wire.queue_settings import Settings
from raftq.worker.worker import control_of

pytestmark = pytest.mark.asyncio

LIMIT, REFUND, TOKENS = "/market/partner", "/market/refund", "/market/tokens"
PAID, SHIPPED = "/shop/raftq-topics/paid", "/shop/raftq-topics/shipped"


class Cluster(MemoryQueue):
    """Records the verbs of its requests, and can refuse some or report an older log format."""

    def __init__(self):
        super().__init__(clock=ManualClock())
        self.verbs, self.refusals, self.is_upgraded = [], {}, True

    async def _call(self, verb, document):
        self.verbs.append(verb)
        if verb in self.refusals:
            raise self.refusals[verb]
        index, reply = await super()._call(verb, document)
        is_old = verb == "cluster" and not self.is_upgraded
        return index, replace(reply, log_format=1) if is_old else reply


@pytest.fixture
def cluster():
    return Cluster()


@pytest_asyncio.fixture
async def client(cluster):
    async with cluster.async_client() as client:
        yield client


def code(*, on=None, **limit):
    app = raftq.App("/market")
    app.job(name="refund", uses=app.limit("partner", **limit) if limit else None, on=on)(lambda: 0)
    return app


async def start(client, app, *, is_alone=True):
    """Do what a worker does before its first claim, and return the queues that it holds."""
    with suppress(PermissionDenied):
        docs = await client.docs.list(
            "/market/raftq-functions", key_start=KEY_START, key_end=KEY_END
        )
        if docs and is_alone:
            await client.modify(doc_deletes=docs)
    control = control_of(app.worker(client=client))
    await control.on_start(client)
    return control.held_queues


async def settings(client):
    rows = {row.pattern: asdict(row) for row in await client.settings()}
    return {
        pattern: {name: it for name, it in row.items() if it is not UNSET and name != "pattern"}
        for pattern, row in rows.items()
    }


async def topics(client):
    return [it.topic for it in await client.subscriptions.list()]


async def test_newest_code_replaces_options_of_limit(client):
    await start(client, code(rate="5/s", burst=2))
    await start(client, code(max_running=3))
    assert await start(client, code(rate="5/s", burst=2), is_alone=False) == set()
    assert await settings(client) == {
        LIMIT: {"shared": True, "max_running": 3},
        REFUND: {"uses": LIMIT},
    }


async def test_operators_value_of_limit_survives_deploys(client, caplog):
    await start(client, code(rate="5/s", max_running=2))
    await client.configure(LIMIT, rate="1/s", max_running=9)
    await start(client, code(rate="5/s"))
    assert (await settings(client))[LIMIT] == {"shared": True, "rate": "1/s", "max_running": 9}
    assert f"remove it: raftq queues set {LIMIT} --max-running 0" in caplog.text


async def test_code_without_uses_takes_queue_out_of_limit(client):
    await start(client, code(rate="5/s"))
    await start(client, code())
    assert REFUND not in await settings(client)


async def test_rollback_to_code_with_uses_says_why_it_waits(client, caplog):
    await start(client, code(rate="5/s"))
    await start(client, code(on=PAID))
    assert await start(client, code(rate="5/s"), is_alone=False) == {REFUND}
    assert f"newer code has configured {REFUND}" in caplog.text


async def test_removal_of_uses_is_repeated_after_interruption(client, cluster):
    await start(client, code(rate="5/s"))
    cluster.fail_next("configure", raftq.Unavailable("no leader"))
    with pytest.raises(raftq.Unavailable):
        await start(client, code(on=PAID))
    await start(client, code(on=PAID))
    assert REFUND not in await settings(client)


async def test_worker_that_may_not_remove_uses_logs_command(client, cluster, caplog):
    await start(client, code(rate="5/s"))
    cluster.refusals["configure"] = PermissionDenied("no")
    await start(client, code(on=PAID))
    assert f"remove it: raftq queues set {REFUND} --uses 0" in caplog.text


async def test_worker_keeps_uses_that_operator_has_set(client):
    await client.configure(LIMIT, shared=True)
    await client.configure(REFUND, uses=LIMIT)
    await start(client, code())
    assert (await settings(client))[REFUND] == {"uses": LIMIT}


async def test_worker_holds_function_until_its_limit_is_stored(client, cluster):
    cluster.fail_next("configure", Overloaded("too many settings"))
    assert REFUND in await start(client, code(rate="5/s"))


def code_with_budget(rate):
    app = raftq.App("/market")
    budgets = [app.budget(name, unit="tokens", rate=rate) for name in ("tokens", "plan")]
    app.job(name="refund", uses=app.limit("partner", budgets=budgets))(lambda: 0)
    return app


async def test_worker_with_only_stores_budgets_before_their_limit(client):
    await control_of(code_with_budget("9/m").worker(client=client, only=["refund"])).on_start(
        client
    )
    rows = await settings(client)
    assert rows[TOKENS] == {"shared": True, "unit": "tokens", "rate": "9/m"}
    assert rows[LIMIT] == {"shared": True, "budgets": [TOKENS, "/market/plan"]}


async def test_code_without_budgets_removes_them_from_limit(client):
    await start(client, code_with_budget("9/m"))
    await start(client, code(rate="5/s"))
    assert (await settings(client))[LIMIT] == {"shared": True, "rate": "5/s"}


@pytest.mark.parametrize("kind", ["job", "limit"])
async def test_code_that_reuses_name_of_budget_leaves_budget_unchanged(client, kind):
    await start(client, code_with_budget("9/m"))
    before, app = await settings(client), raftq.App("/market")
    if kind == "job":
        app.job(name="tokens", rate="5/s")(lambda: 0)
    else:
        app.job(name="refund", uses=app.limit("tokens", rate="5/s"))(lambda: 0)
    with pytest.raises(InvalidRequest, match=f"{TOKENS} is stored as a budget.*{TOKENS} --clear"):
        await start(client, app)
    assert await settings(client) == before
    await client.configure(LIMIT, budgets=None)
    await client.configure(TOKENS, shared=None, unit=None, rate=None)
    assert await start(client, app) == set()


async def test_budget_does_not_take_over_limit_whose_plans_count_starts(client):
    await client.configure(TOKENS, shared=True, rate="5/s")
    with pytest.raises(InvalidRequest, match=f"{TOKENS} is stored as a shared limit"):
        await start(client, code_with_budget("9/m"))


async def test_worker_holds_function_until_its_budget_is_stored(client, cluster):
    cluster.fail_next("configure", Overloaded("too many settings"))
    assert await start(client, code_with_budget("9/m")) == {TOKENS, LIMIT, REFUND}


async def test_worker_keeps_operators_budgets_and_logs_command(client, caplog):
    await start(client, code_with_budget("9/m"))
    await client.configure(LIMIT, budgets=[TOKENS])
    await start(client, code_with_budget("8/m"))
    assert f"raftq queues set {LIMIT} --budgets {TOKENS},/market/plan" in caplog.text


@pytest.mark.parametrize(
    "row",
    [
        Settings(pattern=REFUND, uses=LIMIT),
        Settings(pattern=LIMIT, shared=True, budgets=[TOKENS, "/market/plan"]),
    ],
)
async def test_worker_leaves_budgets_alone_that_it_may_not_read(client, monkeypatch, row):
    async def readable():
        return [row]

    await start(client, code_with_budget("9/m"))
    with monkeypatch.context() as patch:
        patch.setattr(client, "settings", readable)
        assert await start(client, code_with_budget("8/m")) == set()
    assert (await settings(client))[TOKENS]["rate"] == "9/m"


async def test_rollback_restores_rate_of_budget():
    async with fleet_in_memory() as fleet:
        for rate in ("30000/m", "300/m", "30000/m"):
            process = await fleet.start(code_with_budget(rate))
            await asyncio.sleep(TAKEOVER_S)
            assert (await settings(fleet.client))[TOKENS]["rate"] == rate
            await process.stop()


async def test_worker_with_budget_says_that_cluster_is_not_upgraded():
    async with fleet_in_memory(log_format=2) as fleet:
        with pytest.raises(InvalidRequest, match=f"too old for the budget {TOKENS}: upgrade"):
            await start(fleet.client, code_with_budget("9/m"))


async def test_worker_without_access_to_records_keeps_limit_of_other_app(client, cluster):
    await client.configure(LIMIT, shared=True, rate="1/s")
    billing = raftq.App("/market/billing")
    billing.job(name="bill", uses=raftq.App("/market").limit("partner", rate="5/s"))(lambda: 0)
    cluster.refusals["docs"] = PermissionDenied("no")
    assert await start(client, billing) == set()
    assert (await settings(client))[LIMIT]["rate"] == "1/s"


async def test_worker_needs_no_access_to_limit_that_operator_has_joined_it_to():
    client = RecordingClient(
        settings=[Settings(pattern=REFUND, uses=LIMIT)], configure=PermissionDenied("no")
    )
    held = {LIMIT, REFUND}
    await asyncio.to_thread(write_settings_with, client, held)
    assert held == set()


async def test_worker_without_admin_names_both_commands_to_join_limit():
    client = RecordingClient(configure=PermissionDenied("no"))
    commands = f"set {LIMIT} --shared True --rate 5/s && raftq queues set {REFUND} --uses {LIMIT}"
    with pytest.raises(PermissionDenied, match=commands):
        await asyncio.to_thread(write_settings_with, client, set())


def write_settings_with(client, held):
    function = code(rate="5/s").functions[REFUND]
    limit = declaration_of_limit(spec_of(function).config.limit)
    declared = {limit: {}, declaration_of(function): {}}
    bridge_of(client).run(lambda client: write_settings(client, declared, held))


async def test_only_current_code_changes_subscriptions(client):
    await start(client, code(on=PAID))
    await start(client, code(on=SHIPPED))
    await start(client, code(on=PAID), is_alone=False)
    assert await topics(client) == [SHIPPED]
    await start(client, code())
    assert await topics(client) == []


async def test_worker_without_access_to_records_ends_no_subscription(client, cluster, caplog):
    cluster.refusals["docs"] = PermissionDenied("no")
    await start(client, code(on=PAID))
    await start(client, code())  # it may be the older code
    assert await topics(client) == [PAID]
    assert f"raftq topics unsubscribe {PAID} {REFUND}" in caplog.text


async def test_worker_quotes_stored_names_in_suggested_command(client, cluster, caplog):
    await client.subscriptions.add("/x/raftq-topics/a;touch${IFS}b", REFUND, in_code=True)
    cluster.refusals["docs"] = PermissionDenied("no")
    await start(client, code())
    assert f"unsubscribe '/x/raftq-topics/a;touch${{IFS}}b' {REFUND}" in caplog.text


async def test_code_keeps_subscription_of_operator(client):
    await client.subscriptions.add(PAID, REFUND)
    await start(client, code(on=PAID))
    await start(client, code(on=SHIPPED))
    assert await topics(client) == [PAID, SHIPPED]


@pytest.mark.parametrize(
    ("options", "refusals"),
    [
        ({"rate": "5/s"}, {"configure": InvalidRequest("shared limits are off")}),
        ({"on": PAID}, {}),
    ],
)
async def test_worker_stops_until_cluster_is_upgraded(client, cluster, options, refusals):
    cluster.refusals, cluster.is_upgraded = refusals, False
    with pytest.raises(InvalidRequest, match="run 'raftq cluster upgrade'"):
        await code(**options).worker(client=client).serve()
    assert "claim" not in cluster.verbs


async def test_worker_without_limits_and_topics_writes_nothing_about_them(client, cluster):
    await start(client, code())
    assert cluster.verbs.count("subscriptions") == 1  # for those of deleted functions
    assert not {"configure", "subscribe", "unsubscribe"}.intersection(cluster.verbs)


async def test_digest_of_function_without_new_options_is_that_of_first_release():
    function = raftq.App("/shop").job(name="a", rate="5/s", keep="1h", schedule="1d")(lambda: 0)
    assert digest_of(function) == "d3f9739c85e96f4f"
