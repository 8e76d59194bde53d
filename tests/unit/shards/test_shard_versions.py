"""Shards with different log formats, or different versions of raftq."""

from typing import NamedTuple

import pytest
from tests.support.in_process.shard_pair import client_of, do, joined_shards, moved
from tests.support.state_machine.later_version import LATER
from tests.support.state_machine.task_table import configure
from tests.support.waiting import until

from raftq.wire.diagnosis import Problem
from raftq.wire.formats import encode
from raftq_cluster.apis.diagnostics.problems import urgency
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.backends.member_changes import RaiseFormat
from raftq_cluster.core import queries
from raftq_cluster.core.operations import MovePrefix
from raftq_cluster.core.outcomes import Done, Refused
from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.service.protocol.decoding import decode_request
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.shards import wire

pytestmark = pytest.mark.asyncio


async def restart_mail(shards, max_log_format):
    """Let the shard ``mail`` come back with a version that reads log formats up to this one."""
    shards.max_log_format = max_log_format
    shards.nodes["mail"].server.stop()  # the link connects again
    await until(shards.nodes["main"].router.warnings)
    await shards.until_joined()


async def test_upgrade_is_refused_until_other_shard_runs_new_version():
    async with joined_shards(mail="mail") as shards:
        shards.own("main").shared.backend._machine.rules = FIRST
        await restart_mail(shards, FIRST)
        with pytest.raises(Refusal, match="the shard mail runs an earlier version") as raised:
            await shards["main"].change_members(RaiseFormat())
        assert raised.value.code == "change_refused"
        await restart_mail(shards, NEWEST)
        await shards["main"].change_members(RaiseFormat())


async def test_upgrade_is_refused_while_other_shard_is_lost_unless_it_changes_nothing():
    async with joined_shards(mail="mail") as shards:
        shards.lose("mail")
        await until(shards.nodes["main"].router.warnings)
        await shards["main"].change_members(RaiseFormat())
        shards.own("main").shared.backend._machine.rules = FIRST
        with pytest.raises(Refusal, match="the shard mail cannot be reached") as raised:
            await shards["main"].change_members(RaiseFormat())
        assert raised.value.code == "change_refused"


@pytest.mark.parametrize(("newer", "owner"), [("main", "main"), ("mail", "mail")])
async def test_move_needs_log_format_of_source_in_target(newer, owner):
    async with joined_shards(mail="mail") as shards:
        shards.own(newer).shared.backend._machine.rules = LATER
        reply = await moved(shards, "shop", "mail")
        assert reply.owner == owner
        assert ("raftq cluster upgrade" in reply.failure) == (owner == "main")


async def let_prefix_leave(shards):
    await moved(shards, "shop", "mail")


async def let_prefix_arrive(shards):
    await do(shards.own("main"), MovePrefix("begin", "mail", 1, "mail", "main"))


@pytest.mark.parametrize("move", [let_prefix_leave, let_prefix_arrive])
@pytest.mark.parametrize(("rules", "stays_paused"), [(FIRST, False), (NEWEST, True)])
async def test_duplicate_resume_keeps_later_pause_beside_closed_prefix(move, rules, stays_paused):
    async with joined_shards(mail="mail") as shards:
        node = shards["main"]

        async def send(name, **fields):
            body = encode({"queue": "/app/cron/report", "key": "k", **fields})
            request = decode_request(body, VERBS[name].request, node.limits)
            return (await call(node, VERBS[name], request))[1]

        shards.own("main").shared.backend._machine.rules = rules
        await move(shards)
        await send("set_schedule", schedule="1h")
        await send("resume_schedule", idempotency_key="no-change")
        await send("pause_schedule")
        await send("resume_schedule", idempotency_key="no-change")
        assert (await send("schedule")).paused == stays_paused


async def test_import_refuses_export_of_newer_log_format_before_replacing_anything():
    async with joined_shards(mail="mail") as shards:
        newer, older = shards.own("main"), shards.own("mail")
        newer.shared.backend._machine.rules = LATER
        await older.run([configure("/mail", paused=True)])
        with pytest.raises(Refusal, match=f"has log format {LATER}") as raised:
            await older.import_state(newer.export(), replaces=True)
        assert raised.value.code == "import_refused"
        assert (await newer.import_state(older.export())).counts.settings == 1


@pytest.mark.parametrize("own_format", [FIRST, NEWEST])
async def test_submit_forwards_no_new_feature_to_earlier_version(own_format):
    """An earlier version cannot decode it, and would close the connection that all clients share."""
    async with joined_shards(mail="mail") as shards:
        shards.own("main").shared.backend._machine.rules = own_format
        await restart_mail(shards, FIRST)
        operations = [configure("/mail/limit", shared=True), configure("/mail", order="fifo")]
        _, (new, old) = await shards["main"].run(operations)
        assert (type(new), type(old)) == (Refused, Done)
        assert "off until you run 'raftq cluster upgrade'" in new.detail


async def test_read_that_earlier_version_does_not_know_names_the_shard_to_upgrade(monkeypatch):
    async with joined_shards(mail="mail") as shards:
        await restart_mail(shards, FIRST)
        monkeypatch.delitem(wire.QUERIES, "QueueSettings")
        link = shards.nodes["main"].router.shard("mail")
        with pytest.raises(Refusal, match="the shard mail runs an earlier version"):
            await link.read(queries.QueueSettings("/mail"))


async def test_cancel_does_not_ask_earlier_version_for_its_room(monkeypatch):
    async with joined_shards(mail="mail") as shards:
        await restart_mail(shards, FIRST)
        monkeypatch.delitem(wire.QUERIES, "Keeping")
        client = client_of(shards["main"])
        await client.put("/mail/send", id="a")
        (result,) = await client.jobs.cancel(path="/mail")
        assert (result.outcome, result.undoable) == ("cancelled", False)


async def test_read_ignores_fields_that_only_other_shard_knows(monkeypatch):
    class EarlierRow(NamedTuple):
        pattern: str
        order: str | None

    monkeypatch.setitem(wire.ROWS, queries.QueueSettings, EarlierRow)
    async with joined_shards(mail="mail") as shards:
        await shards["main"].run([configure("/mail", order="fifo")])
        link = shards.nodes["main"].router.shard("mail")
        assert (await link.read(queries.QueueSettings("/mail"))).value == [("", "fifo")]


async def test_urgency_ranks_unknown_problem_of_other_shard_after_known_ones():
    known, unknown = [Problem(kind=kind, what="", why="", do="") for kind in ("no_worker", "novel")]
    assert urgency(known) < urgency(unknown)
