"""The alerts and the Grafana dashboard query only metrics that a node exports."""

import json
import re
from collections.abc import Iterator
from typing import Any, Final, get_args

import promql_parser as promql
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from tests.support.client.raftq_command import cluster, invoke
from tests.support.client.recording_client import RecordingClient
from tests.support.in_process.http_node import serving
from tests.support.processes.node import REPOSITORY

from raftq.wire.diagnosis import Problem, ProblemKind
from raftq_cluster.apis.diagnostics import verbs
from raftq_cluster.backends.status import Load, MemberStatus, Status
from raftq_cluster.observability.metrics import Metrics, Reading
from raftq_cluster.servers.http import operator_endpoints

OF_PROMETHEUS: Final = {"instance", "job"}
PLACEHOLDERS: Final = {"$__rate_interval": "1m", "$queue": ".+", "$cluster": "c"}
UP: Final = ("up", frozenset())
DASHBOARD: Final = REPOSITORY / "deploy/grafana/raftq.json"


def expressions() -> Iterator[str]:
    """Return the expressions of all alerts and panels."""
    for group in yaml.safe_load((REPOSITORY / "deploy/alerts.yml").read_text())["groups"]:
        for rule in group["rules"]:  # a recorded series has the labels of the exported one
            yield rule["expr"].replace("raftq:", "raftq_")
    yield from of_panels()


def of_panels() -> Iterator[str]:
    """Return the expressions of the dashboard."""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for name, value in PLACEHOLDERS.items():
                expression = expression.replace(name, value)
            yield expression


def asked_for(node: Any, by: frozenset[str] = frozenset()) -> Iterator[tuple[str, frozenset[str]]]:
    """Return each metric of an expression with the labels by which it is chosen and grouped."""
    if isinstance(node, promql.VectorSelector):
        yield node.name, by | {matcher.name for matcher in node.matchers.matchers}
    if isinstance(node, promql.AggregateExpr) and node.modifier is not None:
        by = frozenset(node.modifier.labels)
    parts = [getattr(node, name, None) for name in ("expr", "lhs", "rhs", "vector_selector")]
    for part in [*parts, *getattr(node, "args", ())]:
        if part is not None:
            yield from asked_for(part, by)


def of_leader_with_learner_and_export() -> Iterator[Any]:
    learner = MemberStatus("far", "learner", "", "", "", 7, 0, 0, "1", is_voter=False)
    status = Status("c", "n1", "raft", "disk", 1, "n1", 7, members=(learner,))
    metrics = Metrics("1")
    metrics.record_export("c", 1)
    text, _ = metrics.render(Reading(Load(0, 0, 0, 0), status, [], 0, 0, 0), "")
    return text_string_to_metric_families(text.decode())


async def shown() -> set[tuple[str, frozenset[str]]]:
    """Return the metrics of a node that has something to do, with their labels."""
    async with serving() as node, node.peer() as peer:
        await peer.ask("POST", "/v1/modify", document={"inserts": [{"queue": "/a"}] * 2})
        claimed = await peer.ask("POST", "/v1/claim", document={"queues": ["/a"]})
        (task,) = json.loads(claimed.body)["tasks"]
        done = {"id": task["id"], "version": task["version"]}
        await peer.ask("POST", "/v1/modify", document={"deletes": [done]})
        text = (await peer.ask("GET", "/metrics")).body.decode()
    found = {UP}
    for family in [*text_string_to_metric_families(text), *of_leader_with_learner_and_export()]:
        found |= {(family.name, frozenset())}
        found |= {(sample.name, frozenset(sample.labels)) for sample in family.samples}
    return found


@pytest.mark.asyncio
async def test_alerts_and_dashboard_use_only_existing_metrics_and_labels() -> None:
    there = await shown()
    asked = {each for text in expressions() for each in asked_for(promql.parse(text))}
    assert len(asked) > 10
    assert not [
        (metric, sorted(labels))
        for metric, labels in asked
        if not any(metric == name and labels <= has | OF_PROMETHEUS for name, has in there)
    ]


def test_dashboard_panels_filter_by_cluster() -> None:
    asked = [each for text in of_panels() for each in asked_for(promql.parse(text))]
    assert [metric for metric, labels in asked if "cluster" not in labels] == []


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "expression",
    ["raftq_missing", 'raftq_tasks{queue="/a"}', "sum by (queue) (rate(raftq_tasks[1m]))"],
)
async def test_metric_check_detects_unknown_metric_or_label(expression: str) -> None:
    there = await shown()
    ((metric, labels),) = asked_for(promql.parse(expression))
    assert not any(metric == name and labels <= has | OF_PROMETHEUS for name, has in there)


@pytest.mark.asyncio
async def test_problem_kinds_are_covered_by_dashboard_cli_metrics_and_alerts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kinds = set(get_args(ProblemKind))
    problems = [
        Problem(kind=kind, what=f"it is {kind}", why="", do="", queue="/a") for kind in kinds
    ]

    async def find_problems(_service: object, _only: object = ()) -> tuple[int, list[Problem]]:
        return 1, problems

    monkeypatch.setattr(verbs, "find_problems", find_problems)
    monkeypatch.setattr(operator_endpoints, "find_problems", find_problems)
    async with serving() as node, node.peer() as peer:
        page = json.loads((await peer.ask("GET", "/v1/problems")).body)["problems"]
        metrics = (await peer.ask("GET", "/metrics")).body.decode()
    assert {problem["kind"] for problem in page} == kinds
    shown = re.findall(
        r'raftq_problems{[^}]*kind="(\w+)",[^}]*queue="/a",severity="warning"} 1\.0', metrics
    )
    assert set(shown) == kinds
    for problem in problems:  # one at a time, because it prints only the first few
        told = invoke(RecordingClient(cluster=cluster(), problems=[problem]), "check").out
        assert problem.what in told
    rules = [text for text in expressions() if text.startswith("max by")]
    chosen = re.findall(r'kind=~?"([^"]+)"', " ".join(rules))
    silent = {kind for kind in kinds if not any(re.fullmatch(kinds_, kind) for kinds_ in chosen)}
    assert silent == {"budget_overdrawn", "queue_paused"}  # these are intended
