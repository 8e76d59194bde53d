"""What Helm makes of the chart, alone and as a subchart. ``scripts/e2e kubernetes`` runs this first."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.processes.node import REPOSITORY

CHART = REPOSITORY / "deploy/chart"


def template(chart: Path, values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    command = ["helm", "template", "shop", str(chart), "--values", "-"]
    text = json.dumps(values)
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


def variables(settings: dict[str, Any], backend: str = "raft") -> list[dict[str, Any]]:
    objects = yaml.safe_load_all(template(CHART, {"settings": settings, "backend": backend}).stdout)
    (nodes,) = [found for found in objects if found["kind"] == "StatefulSet"]
    return nodes["spec"]["template"]["spec"]["containers"][0]["env"]


@pytest.fixture
def parent(tmp_path: Path) -> Path:
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    shutil.copytree(CHART, tmp_path / "charts/raftq")
    return tmp_path


def test_subchart_needs_a_name(parent: Path) -> None:
    assert "set raftq.name" in template(parent, {}).stderr


@pytest.mark.parametrize("backend", ["raft", "postgres"])
def test_subchart_uses_its_name_instead_of_the_release(parent: Path, backend: str) -> None:
    metrics = {"podMonitor": True, "rules": True}
    values = {"name": "queue", "backend": backend, "metrics": metrics}
    objects = list(yaml.safe_load_all(template(parent, {"raftq": values}).stdout))
    assert {found["metadata"]["name"] for found in objects} == {"queue", "queue-nodes"}
    assert "shop" not in json.dumps(objects)


@pytest.mark.parametrize(
    ("value", "text"), [(0.5, "0.5"), (4_194_304, "4194304"), (True, "true"), ("1s", "1s")]
)
def test_settings_keep_their_values(value: object, text: str) -> None:
    assert {"name": "RAFTQ_DRAIN", "value": text} in variables({"RAFTQ_DRAIN": value})


@pytest.mark.parametrize("backend", ["raft", "postgres"])
def test_settings_replace_the_variables_of_the_chart(backend: str) -> None:
    names = [variable["name"] for variable in variables({}, backend)]
    found = variables(dict.fromkeys(names, "own"), backend)
    assert found == [{"name": name, "value": "own"} for name in names]


def test_backup_runs_the_shipped_script_in_a_pod_that_is_no_node() -> None:
    objects = yaml.safe_load_all(template(CHART, {"backup": {"enabled": True, "keep": 5}}).stdout)
    by_kind = {found["kind"]: found for found in objects}
    pod = by_kind["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]
    script = (REPOSITORY / "deploy/raftq-backup").read_text()
    command = ["sh", "-c", script, "raftq-backup", "/backups", "5"]
    assert pod["spec"]["containers"][0]["command"] == command
    assert "$$" not in script  # Kubernetes would replace it with $
    assert not by_kind["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
