"""Verbs of operators: queues and their settings, the cluster, checks, watching."""

import json
import re
from typing import Any, get_args
from unittest.mock import Mock

import pytest
from tests.support.client.raftq_command import NOW_MS, cluster, invoke, queue, task
from tests.support.client.recording_client import RecordingClient

from raftq.cli.subcommands import check as check_verb
from raftq.cli.subcommands import move_prefix, verify
from raftq.cli.subcommands import top as top_verb
from raftq.cli.subcommands.tail import KINDS
from raftq.errors import ConnectionLost, CursorExpired, Unavailable
from raftq.wire.diagnosis import Bottleneck, Problem, Worker
from raftq.wire.events import Event, EventsReply, Kind, Percentiles, QueueDurations, TaskEventsReply
from raftq.wire.groups import Group
from raftq.wire.jobs import JobCounts
from raftq.wire.membership import MovePrefixReply
from raftq.wire.queue_settings import Settings
from raftq.wire.verification import MemberDigest, VerifyReply


def test_queues_filters_by_prefix_and_name():
    client = RecordingClient(queues=[queue(tasks=3, ready=2, claimed=1)])
    ran = invoke(client, "queues", "--prefix", "e", "--exact", "emails", "--limit", "5")
    asked = {"prefix": ["e"], "exact": ["emails"], "sort": "name", "limit": 5}
    assert client.calls[0] == ("queues", (), asked)
    row = json.loads(ran.out)
    assert (row["name"], row["tasks"], row["paused"]) == ("emails", 3, False)


def test_queues_settings_omits_unset_fields():
    client = RecordingClient(settings=[Settings(pattern="a*", order="fifo")])
    ran = invoke(client, "queues", "settings")
    assert json.loads(ran.out) == {"pattern": "a*", "order": "fifo"}


def test_queues_settings_table_pairs_queue_and_group_limits():
    shop = Settings(pattern="/shop/*", max_running=5, max_running_per_group=2, rate="10/s")
    client = RecordingClient(settings=[Settings(pattern="a*", rate_per_group="1/s"), shop])
    lines = invoke(client, "queues", "settings", "-o", "table").out.splitlines()
    headers = ["PATTERN", "MAX RUNNING", "MAX RUNNING PER GROUP", "RATE", "RATE PER GROUP"]
    assert re.split(" {2,}", lines[0].strip()) == headers
    assert lines[2].split() == ["/shop/*", "5", "2", "10/s"]


def configured(client):
    """The settings that were written; None removes one."""
    ((_, (pattern,), fields),) = [call for call in client.calls if call[0] == "configure"]
    assert fields.pop("idempotency_key") == ""
    return {"pattern": pattern, **fields}


@pytest.mark.parametrize(("verb", "paused"), [("pause", True), ("resume", None)])
def test_queues_pause_keeps_and_shows_other_settings(verb, paused):
    client = RecordingClient(
        settings=[Settings(pattern="a", order="fifo", lease_ms=5, min_lease_ms=7)]
    )
    ran = invoke(client, "queues", verb, "a")
    assert configured(client) == {"pattern": "a", "paused": paused}
    shown = {"pattern": "a", "order": "fifo", "lease_ms": 5, "min_lease_ms": 7}
    assert json.loads(ran.out) == shown | ({"paused": True} if paused else {})
    assert ran.err.endswith("set for a\n")


def test_queues_set_changes_only_named_settings():
    client = RecordingClient()
    invoke(client, "queues", "set", "mail/*", "--lease", "5m", "--order", "priority", "--open")
    changed = {"lease": 300, "order": "priority", "paused": False}
    assert configured(client) == {"pattern": "mail/*", **changed}


def test_queues_set_sets_lease_bounds_for_pattern():
    client = RecordingClient()
    ran = invoke(client, "queues", "set", "*", "--min-lease", "5s", "--max-lease", "1h")
    fields = client.asked("configure")[0]
    assert (fields["min_lease"], fields["max_lease"]) == (5, 3_600)
    assert json.loads(ran.out) == {
        "pattern": "*",
        "min_lease_ms": 5_000,
        "max_lease_ms": 3_600_000,
    }


def test_queues_set_clear_removes_all_settings():
    client = RecordingClient(settings=[Settings(pattern="a", order="fifo")])
    invoke(client, "queues", "set", "a", "--clear")
    assert configured(client) == {"pattern": "a"}


def test_queues_set_0_removes_one_limit():
    settings = Settings(pattern="a", order="fifo", max_running=1, rate="2/s", max_tasks=9)
    client = RecordingClient(settings=[settings])
    invoke(client, "queues", "set", "a", "--max-running", "0", "--rate", "0")
    assert configured(client) == {"pattern": "a", "max_running": None, "rate": None}


@pytest.mark.parametrize("arguments", [(), ("--clear", "--order", "fifo")])
def test_queues_set_requires_a_setting(arguments):
    assert invoke(RecordingClient(), "queues", "set", "a", *arguments).code == 2


def test_queues_pause_dry_run_changes_nothing():
    client = RecordingClient()
    ran = invoke(client, "queues", "pause", "a", "--dry-run")
    assert client.asked("configure") == []
    assert json.loads(ran.out) == {"pattern": "a", "paused": True}


def test_cluster_prints_json_or_table():
    client = RecordingClient(cluster=cluster())
    document = json.loads(invoke(client, "cluster", "-o", "json").out)
    assert (document["leader"], document["members"][0]["id"]) == ("n1", "n1")
    ran = invoke(client, "cluster", "status", "-o", "table")
    assert ran.out.splitlines()[1].split()[:2] == ["n1", "leader"]
    assert "leader n1, term 3, backend raft, durability fdatasync" in ran.err


def test_cluster_shows_warnings():
    client = RecordingClient(cluster=cluster(warnings=["n2 is full"]))
    assert json.loads(invoke(client, "cluster", "-o", "json").out)["warnings"] == ["n2 is full"]
    assert "warning: n2 is full" in invoke(client, "cluster", "-o", "table").err


def test_cluster_upgrade_enables_pending_features():
    client = RecordingClient(cluster=cluster(notes=["off until …"]), upgrade_cluster=cluster())
    assert "note: off until …" in invoke(client, "cluster", "-o", "table").err
    assert invoke(client, "cluster", "upgrade", "--yes").code == 0
    assert client.calls[-1][0] == "upgrade_cluster"


def test_cluster_exits_5_without_leader():
    ran = invoke(RecordingClient(cluster=cluster(leader="")), "cluster")
    assert ran.code == 5


def digests(**states):
    members = [MemberDigest(id=id_, state=state, digest="ab") for id_, state in states.items()]
    return VerifyReply(entry=42, members=members)


@pytest.mark.parametrize(
    ("states", "code", "said"),
    [
        ({"n1": "same", "n2": "same"}, 0, "all nodes have the same data at log index 42"),
        ({"n1": "same", "n2": "different"}, 1, "nodes with different data at log index 42: n2"),
        ({"n1": "damaged", "n2": "same"}, 1, "nodes with damaged values: n1"),
        ({"n1": "same", "n2": "silent"}, 5, "nodes that could not be checked: n2"),
        ({"n1": "none", "n2": "same"}, 5, "nodes that could not be checked: n1"),
        ({"n1": "silent", "n2": "different"}, 1, "nodes that could not be checked: n1"),
    ],
)
def test_cluster_verify_exit_code_reflects_agreement(states, code, said):
    client = RecordingClient(verify=digests(**states))
    ran = invoke(client, "cluster", "verify")
    assert ran.code == code
    assert said in ran.err
    document = json.loads(ran.out)
    assert document["entry"] == 42
    assert {row["id"]: row["state"] for row in document["members"]} == states


def test_cluster_verify_polls_until_no_node_is_pending():
    answers = iter([digests(n1="pending"), digests(n1="pending"), digests(n1="same")])
    client = RecordingClient(verify=lambda *_entry: next(answers))
    ran = invoke(client, "cluster", "verify", "-o", "table")
    assert [call[1] for call in client.calls] == [(), (42,), (42,)]
    assert ran.code == 0
    assert ran.out.splitlines()[1].split() == ["n1", "same", "ab"]


@pytest.mark.parametrize("verb", ["verify", "wait", "transfer"])
def test_cluster_command_names_the_shard_that_it_covers(verb):
    status, result = cluster(shard="mail"), digests(n1="same")
    status.members, result.shard = status.members[:1], "mail"
    client = RecordingClient(cluster=status, transfer=status, verify=result)
    assert "in the shard mail: " in invoke(client, "cluster", verb).err


@pytest.mark.parametrize(("owner", "failure", "code"), [("mail", "", 0), ("main", "it is full", 1)])
def test_cluster_move_shows_progress_and_outlasts_a_failover(monkeypatch, owner, failure, code):
    monkeypatch.setattr(move_prefix, "POLL_S", 0)
    copying = MovePrefixReply(owner="main", state="copying", tasks=7, failure="")
    settled = MovePrefixReply(owner=owner, state="settled", tasks=9, failure=failure)
    move = Mock(side_effect=[copying, copying, Unavailable("no leader"), settled])
    ran = invoke(RecordingClient(move_prefix=move), "cluster", "move", "/news", "mail")
    assert [call.args[2] for call in move.call_args_list] == ["start", "status", "status", "status"]
    assert (ran.code, ran.err.count("copying: 7 tasks"), "no leader" in ran.err) == (code, 1, True)
    assert f"the shard {owner} owns news{failure and ': ' + failure}" in ran.err


def test_cluster_verify_times_out(monkeypatch):
    monkeypatch.setattr(verify, "TIMEOUT_S", -1.0)
    client = RecordingClient(verify=digests(n1="pending"))
    assert invoke(client, "cluster", "verify").code == 5
    assert len(client.calls) == 1


def test_cluster_time_prints_log_time():
    ran = invoke(RecordingClient(time=1_700_000_000_123), "cluster", "time", "-o", "table")
    assert ran.out == "2023-11-14T22:13:20.123Z\n"


def test_version_shows_client_and_nodes():
    versions = json.loads(invoke(RecordingClient(cluster=cluster()), "version").out)
    assert set(versions) == {"client", "n1"}
    client = RecordingClient()
    assert set(json.loads(invoke(client, "version", "--client").out)) == {"client"}
    assert client.opened == []


# --- check -------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def right_clock(monkeypatch):
    monkeypatch.setattr(check_verb, "wall_clock_ms", lambda: NOW_MS)


def check(*arguments, **answers):
    old = queue(ready=50, claimable=50, claimable_since=NOW_MS - 120_000)
    client = RecordingClient(**{"cluster": cluster(), "queues": [old], **answers})
    return invoke(client, "check", *arguments)


def test_check_without_thresholds_is_ok_with_leader():
    ran = check()
    assert ran.code == 0
    assert ran.out == "OK: n1 leads; queues: 1, ready tasks: 50\n"


def test_check_counts_paused_queues():
    ran = check(queues=[queue(ready=50, paused=True), queue(name="other", ready=1)])
    assert ran.out == "OK: n1 leads; queues: 2, paused: 1, ready tasks: 51\n"


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("--max-ready", "49"), 2, "CRITICAL: emails has 50 claimable tasks"),
        (("--max-ready", "50"), 0, "OK"),
        (("--warn-ready", "49"), 1, "WARNING: emails has 50 claimable tasks"),
        (("--max-ready-age", "1m"), 2, "CRITICAL: emails has a task claimable for 2m00s"),
        (("--warn-ready-age", "1m", "--max-ready-age", "3m"), 1, "WARNING"),
        (("--warn-ready", "1", "--max-ready", "9"), 2, "CRITICAL"),
    ],
)
def test_check_applies_thresholds(arguments, code, words):
    ran = check(*arguments)
    assert ran.code == code
    assert ran.out.startswith(words)
    assert ran.out.count("\n") == 1


def test_check_lists_ten_worst_problems_and_counts_rest():
    many = [queue(name=f"q{number}", claimable=1 + number) for number in range(3_000)]
    ran = check("--warn-ready", "0", "--max-ready", "2999", queues=many)
    assert ran.code == 2
    first, *blocks, rest = ran.out.split("\n\n")
    assert first == "CRITICAL: 3000 problems. Worst: q2999 has 3000 claimable tasks"
    assert (len(blocks), blocks[-1], rest) == (
        10,
        "WARNING: q8 has 9 claimable tasks",
        "and 2990 more\n",
    )


def test_check_is_critical_when_unreachable_or_leaderless():
    assert check(cluster=ConnectionLost("refused")).code == 2
    ran = check(cluster=cluster(leader=""))
    assert (ran.code, ran.out) == (2, "CRITICAL: no leader is known\n")


def test_check_reports_node_problems_when_queue_listing_fails():
    hangs = Problem(kind="node_warning", what="The disk of n1 is stalled", why="", do="")
    ran = check(problems=[hangs], queues=ConnectionLost("no response in time"))
    assert ran.code == 1
    assert ran.out.split("\n\n")[1:] == [
        "WARNING: The disk of n1 is stalled",
        "WARNING: no response in time\n",
    ]


def test_check_tries_next_node_on_timeout():
    silent = RecordingClient(cluster=ConnectionLost("n1: no response in time"))
    well = RecordingClient(cluster=cluster())

    class Nodes:
        def connect(self, url, **_options):
            return well if url == "raftq://n2:7979" else silent

    ran = invoke(Nodes(), "check", env={"RAFTQ_URL": "raftq://n1:7979,n2:7979"})
    assert (ran.code, ran.out) == (1, "WARNING: n1: no response in time\n")
    assert invoke(Nodes(), "check", env={"RAFTQ_URL": "raftq://n1:7979,n3:7979"}).code == 2


def test_check_prints_dashboard_problems_with_remedies():
    lost = Problem(
        kind="node_lost", what="n3 is lost", why="If one more node fails, work stops.", do="start it",
        since=NOW_MS - 8_000,
    )  # fmt: skip
    gone = Problem(kind="no_worker", severity="critical", what="No worker", why="", do="start one")
    paused = Problem(
        kind="queue_paused", severity="note", what="a is paused", why="", do="resume it"
    )
    ran = check(problems=[lost, gone, paused])
    assert (ran.code, ran.out.splitlines()) == (
        2,
        [
            "CRITICAL: 2 problems. Worst: No worker",
            "",
            "CRITICAL: No worker",
            "  next: start one",
            "",
            "WARNING: n3 is lost, for 8s",
            "  If one more node fails, work stops.",
            "  next: start it",
        ],
    )
    assert check(problems=[paused]).code == 0


@pytest.mark.parametrize(
    ("wall_ms", "words"),
    [
        (NOW_MS - 7_200_000, "2h00m ahead of this machine's: tasks that are due at a time arrive that much early"),
        (NOW_MS + 60_000, "1m00s behind this machine's: tasks that are due at a time arrive that much late"),
    ],
)  # fmt: skip
def test_check_warns_about_skewed_cluster_time(monkeypatch, wall_ms, words):
    monkeypatch.setattr(check_verb, "wall_clock_ms", lambda: wall_ms)
    ran = check()
    assert (ran.code, ran.out) == (1, f"WARNING: the cluster's time is {words}\n")


def test_jobs_counts_by_function_and_state():
    states: Any = {
        "waiting": 3,
        "scheduled": 1,
        "retrying": 2,
        "blocked": 3,
        "running": 1,
        "suspended": 5,
        "failed": 4,
        "ended": 7,
    }
    counts = [
        JobCounts(name="/shop/mail", **states, queue=queue("/shop/mail", paused=True)),
        JobCounts(name="/shop/report", failed=1),
        JobCounts(name="/shop/raftq-schedules", scheduled=1),
    ]
    client = RecordingClient(job_counts=counts)
    ran = invoke(client, "jobs", "/shop", "-o", "csv")
    assert ran.out.splitlines()[1:] == [
        "/shop/mail,3,1,2,3,1,5,4,7,true",
        "/shop/report,0,0,0,0,0,0,1,0,false",
    ]
    assert "4" in invoke(client, "jobs", "-o", "table").out


def test_jobs_lists_idle_functions_but_not_plain_queues():
    served = ["/shop/mail", "/shop/raftq-schedules", "emails"]
    worker = Worker(name="w", node="n1", since=0, last_seen_at=0, queues=served)
    client = RecordingClient(job_counts=[JobCounts(name="emails")], workers=[worker])
    assert invoke(client, "jobs", "-o", "id").out == "/shop/mail\n"
    client = RecordingClient(workers=[worker])
    assert invoke(client, "jobs", "/shop", "-o", "id").out == "/shop/mail\n"
    assert invoke(client, "jobs", "/other", "-o", "id").out == ""


def test_queues_shows_queue_at_limit_as_full():
    queues = [
        queue("/a/full", tasks=3, max_tasks=3),
        queue("/a/open", tasks=2, max_tasks=3),
        queue("/a/stopped", tasks=3, max_tasks=3, paused=True),
    ]
    counts = [JobCounts(name=each.name, queue=each) for each in queues]
    for verb in ("queues", "jobs"):
        table = invoke(RecordingClient(queues=queues, job_counts=counts), verb, "-o", "table").out
        ends = [line.rstrip().split("  ")[-1] for line in table.splitlines()[1:]]
        assert ends == ["full", "open", "paused, full"]


def test_workers_lists_idle_and_busy_but_not_ended():
    workers = [
        Worker(name=name, node="n1", since=0, last_seen_at=NOW_MS - ms, queues=["emails"])
        for name, ms in (("waits", 1_000), ("works", 60_000), ("ended", 60_000))
    ]
    held = [task("t", claimant="works")]
    client = RecordingClient(workers=workers, queues=[queue(claimed=1)], tasks=held)
    lines = invoke(client, "workers", "-o", "table").out.splitlines()[1:]
    assert [line.split("  ")[0] for line in lines] == ["waits", "works"]
    assert ["busy" in line for line in lines] == [False, True]


@pytest.mark.parametrize(
    ("claimed", "listed", "looked_at"), [(1, "", ["emails"]), (10_001, "silent\n", [])]
)
def test_workers_inspects_only_short_queues_of_silent_workers(claimed, listed, looked_at):
    silent = Worker(name="silent", node="n1", since=0, last_seen_at=0, queues=["emails"])
    asked = []
    client = RecordingClient(
        workers=[silent],
        queues=[queue(claimed=claimed), queue("other", claimed=9)],
        tasks=lambda name, **_: asked.append(name) or [],
    )
    assert invoke(client, "workers", "-o", "id").out == listed
    assert asked == looked_at


def test_check_ignores_dead_letter_queue_unless_named():
    failed = queue("emails/err", claimable=1, claimable_since=0)
    assert check("--max-ready-age", "1m", queues=[failed]).code == 0
    assert check("--max-ready-age", "1m", "--queue", "emails/err", queues=[failed]).code == 2


@pytest.mark.parametrize(
    ("reason", "code"),
    [("rate", 2), ("max_running_per_group", 2), ("paused", 0), ("snoozed", 0), ("batch", 0)],
)
def test_check_applies_only_the_age_to_tasks_behind_a_limit(reason, code):
    backlog = {"ready": 50, "oldest_ready_at": NOW_MS - 120_000}
    group = Group(queue="emails", name="acme", running=0, retrying=0, code=reason, **backlog)
    answers = {"queues": [queue(**backlog)], "groups": [group]}
    assert check("--max-ready", "0", "--max-ready-age", "3m", **answers).code == 0
    assert check("--warn-ready-age", "1m", "--max-ready-age", "3m", **answers).code == min(code, 1)
    ran = check("--max-ready-age", "1m", **answers)
    assert (ran.code, "waited for 2m00s behind a limit" in ran.out) == (code, code > 0)


def test_check_uses_short_default_timeout():
    client = RecordingClient(cluster=cluster())
    invoke(client, "check")
    invoke(client, "check", "--timeout", "30s")
    assert [options["timeout"] for _, options in client.opened] == [2.0, 30.0]


def test_check_exits_unknown_on_usage_or_internal_error():
    assert check("--max-ready", "many").code == 3
    assert check(cluster=KeyError("x")).code == 3


# --- watching ----------------------------------------------------------------------------------


def looks(*answers):
    """Answer each look with the next list of queues."""
    remaining = list(answers)
    return lambda **_query: remaining.pop(0)


EVENTS = [
    Event(cursor="7-1", at=0, kind="claimed", queue="a", id="t", version=1, by="w1", waited_ms=2_000),
    Event(cursor="8-1", at=0, kind="failed", queue="a", id="t", version=2, by="w1", to="a/err", error="b\x1bm"),
]  # fmt: skip


def test_tail_follows_events_and_reports_gaps():
    answers = [
        EventsReply(events=EVENTS[:1], cursor="7-1"),
        CursorExpired("too old"),
        EventsReply(events=EVENTS[1:], cursor="8-1"),
    ]

    def events(**_query):
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    client = RecordingClient(events=events)
    ran = invoke(
        client, "tail", "t", "--exact", "q", "--kind", "failed", "--kind", "claimed", "--count", "2"
    )
    assert [json.loads(line)["kind"] for line in ran.out.splitlines()] == ["claimed", "failed"]
    assert ran.err == "raftq: events were missed: too old\n"
    assert [asked["after"] for asked in client.asked("events")] == ["", "7-1", "0"]
    assert client.asked("events")[0]["id"] == ("t",)
    assert client.asked("events")[0]["exact"] == ("q",)


def test_get_history_prints_events_as_text():
    client = RecordingClient(task_events=TaskEventsReply(events=EVENTS, since=0))
    lines = invoke(client, "get", "t", "--history", "-o", "table").out.splitlines()
    assert [line.split("  ", 1)[1] for line in lines] == [
        "claimed     t  a  by w1  after 2s",
        "failed      t  a → a/err  by w1: b\\u001bm",
    ]


def test_tail_supports_every_event_kind():
    assert {*KINDS, "counts"} == set(get_args(Kind))


def test_top_shows_largest_queue_first_with_rate():
    client = RecordingClient(
        cluster=cluster(),
        time=iter_of(1_000, 3_000),
        queues=looks(
            [queue("a", tasks=1), queue("b", tasks=5)], [queue("a", tasks=11), queue("b", tasks=5)]
        ),
        durations=[
            QueueDurations(
                name="a",
                waited_ms=Percentiles(tasks=9, p50=4, p95=1_216, p99=90_000),
                ran_ms=None,
                started_per_s=2.5,
            )
        ],
    )
    ran = invoke(client, "top", "--interval", "0s", "--count", "2", env={"COLUMNS": "200"})
    assert ran.code == 0
    assert ran.out.endswith("\n")
    last = ran.out.splitlines()[-2:]
    assert last[0].split()[0] == "a"
    assert last[0].split()[-8:] == ["4ms", "1.2s", "1m30s", "-", "-", "-", "2.5", "+5.0"]
    assert last[1].split()[-1] == "+0.0"
    assert client.asked("queues")[0]["sort"] == "tasks"  # of very many queues, it gets a part


LIMIT = Bottleneck(
    name="/m/api", shared=True, uses="", members=["/m/a"], ready=7, running=2, started_per_s=19.6,
    code="snoozed", text="it is snoozed (\x1b[2J)", do="wait",
)  # fmt: skip


def test_why_shows_throughput_and_cause() -> None:
    ran = invoke(RecordingClient(bottlenecks=[LIMIT]), "why", "/m/api", "-o", "table")
    assert "starts    19.6 per second\nwhy       it is snoozed" in ran.out
    assert "\x1b" not in ran.out


def test_why_fails_for_queue_that_the_token_may_not_read() -> None:
    ran = invoke(RecordingClient(bottlenecks=[LIMIT]), "why", "/m/api", "/m/b")
    assert (bool(ran.code), "read on /m/b" in ran.err) == (True, True)


@pytest.mark.parametrize("verb", ["top", "tail"])
def test_tail_and_top_exit_0_on_ctrl_c(verb):
    def interrupt(**_query):
        raise KeyboardInterrupt

    assert invoke(RecordingClient(queues=interrupt, events=interrupt), verb) == (0, "", "")


def iter_of(*values):
    remaining = list(values)
    return lambda: remaining.pop(0)


def test_tail_continues_after_gap_before_first_match():
    def events(after, **_query):
        if after == "7-1":
            raise CursorExpired("too old")
        return EventsReply(events=EVENTS[:1] if after == "0" else [], cursor="7-1")

    ran = invoke(RecordingClient(events=events), "tail", "--since", "3-1", "--count", "1")
    assert (ran.code, ran.err) == (0, "raftq: events were missed: too old\n")


def test_top_shows_no_rate_for_queue_missing_from_previous_list(monkeypatch):
    monkeypatch.setattr(top_verb, "_MAX_QUEUES", 1)
    before, now = Mock(now_ms=0, queues=[queue("a")]), Mock(now_ms=1_000, queues=[queue("b")])
    assert top_verb._rate_column(now, before).show(queue("b"), 0) == ""


def test_cluster_move_passes_force():
    move = Mock(return_value=MovePrefixReply(owner="mail", state="settled", tasks=0, failure=""))
    invoke(RecordingClient(move_prefix=move), "cluster", "move", "news", "mail", "--force")
    assert move.call_args.kwargs == {"force": True}
