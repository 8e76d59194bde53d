"""The Dockerfile, the compose file and Prometheus' files as texts: what they say fits together."""

import json
import re
import subprocess
import sys
import tomllib

import jsonschema
import promql_parser
import pytest
import yaml
from compose_spec import PyCompose
from packaging.requirements import Requirement
from tests.support.processes.container_files import KUBERNETES_FILE, Compose, Dockerfile
from tests.support.processes.node import REPOSITORY, child_environment

NODES = ("n1", "n2", "n3")
# An exact version, and a digest where somebody pins it.
PINNED = re.compile(r"[\w./-]+:v?\d+\.\d+\.\d+[\w.-]*(@sha256:[0-9a-f]{64})?")


@pytest.fixture
def compose(tmp_path) -> Compose:
    return Compose(tmp_path, {})


# --- the Dockerfile ------------------------------------------------------------------------------


def test_images_are_pinned(compose):
    dockerfile = Dockerfile()
    images = {service["image"] for service in compose.services.values()}
    for image in {*images, dockerfile.arguments["PYTHON_IMAGE"]}:
        assert PINNED.fullmatch(image), image
    for stage in dockerfile.stages:
        assert stage[0].value.split()[0] == "${PYTHON_IMAGE}"


def test_image_and_chart_have_project_version(compose):
    version = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["version"]
    chart, values = chart_file("Chart.yaml"), chart_file("values.yaml")
    assert chart["version"] == chart["appVersion"] == version
    assert compose.services["n1"]["image"] == values["image"] == f"raftq:{version}"


def test_dockerfile_last_stage_has_no_run_and_no_root():
    dockerfile = Dockerfile()
    assert "RUN" not in {one.word for one in dockerfile.stages[-1]}
    uid, gid = dockerfile.value_of("USER").split(":")
    assert int(uid) > 1_000
    assert int(gid) > 1_000
    assert f"--chown={uid}:{gid} /data {dockerfile.env['RAFTQ_DATA_DIR']}" in str(
        dockerfile.stages[-1]
    )


def test_compose_builds_image_once_and_never_pulls_it(compose):
    builds = {name: one["build"] for name, one in compose.services.items() if "build" in one}
    assert builds == {"secrets": "."}
    image = compose.services["secrets"]["image"]
    users = [one for one in compose.services.values() if one["image"] == image]
    assert {one["pull_policy"] for one in users} == {"never"}


def test_dockerignore_admits_only_copied_paths():
    ignored = (REPOSITORY / ".dockerignore").read_text().splitlines()
    rules = [line for line in ignored if line and not line.startswith("#")]
    assert rules[0] == "*"
    let_in = {rule[1:] for rule in rules if rule.startswith("!")}
    copied = set()
    for one in Dockerfile().stages[0]:
        if one.word == "COPY":
            copied |= set(one.value.split()[:-1])
    assert copied == let_in
    assert all((REPOSITORY / name).exists() for name in copied)


def hashed_pins(name: str) -> dict[str, str]:
    """Return the versions of those packages in a lock file that have hashes."""
    text = (REPOSITORY / name).read_text()
    return dict(re.findall(r"^([\w-]+)==(\S+) .*\\\n    --hash=sha256:", text, re.MULTILINE))


def test_image_requirements_pin_all_server_dependencies():
    locked = hashed_pins("deploy/requirements.txt")
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    needed = [
        *project["dependencies"],
        *extras["server"],
        *extras["fast"],
        *extras["certs"],
        *extras["grpc"],
        *extras["sso"],
        *extras["postgres"],
    ]
    for requirement in map(Requirement, needed):
        assert locked[requirement.name] in requirement.specifier, "regenerate the file"


@pytest.mark.parametrize(
    "name", ["deploy/build-requirements.txt", "scripts/requirements/release.txt"]
)
def test_build_requirements_pin_the_build_backend(name):
    locked = hashed_pins(name)
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    for requirement in map(Requirement, project["build-system"]["requires"]):
        assert locked[requirement.name] in requirement.specifier, "regenerate the file"


@pytest.mark.parametrize("name", ["Dockerfile", "scripts/release"])
def test_builds_run_only_locked_packages(name):
    """An isolated build fetches the newest build backend, even with ``--require-hashes`` or ``--constraint``."""
    text = (REPOSITORY / name).read_text().replace("\\\n", "")
    commands = re.findall(
        r"^[^#\n]*(?:pip\b.* (?:install|wheel) |pyproject-build).*", text, re.MULTILINE
    )
    assert commands
    for command in commands:
        assert re.search("--only-binary :all:|--no-(build-)?isolation|--no-index", command), command
        assert re.search("--require-hashes|--constraint|--no-deps|--no-isolation", command), command


# --- the file for Kubernetes ---------------------------------------------------------------------


def test_pod_mounts_only_its_own_key_and_no_privileged_token():
    by_kind = {one["kind"]: one["spec"] for one in yaml.safe_load_all(KUBERNETES_FILE.read_text())}
    pod = by_kind["StatefulSet"]["template"]["spec"]
    secrets = {volume["name"]: volume["secret"] for volume in pod["volumes"]}
    mounted = set()
    for mount in pod["containers"][0]["volumeMounts"]:
        if "subPathExpr" in mount:
            mounted.add(mount["subPathExpr"])
        elif mount["name"] in secrets:
            mounted |= {item["key"] for item in secrets[mount["name"]]["items"]}
    own = {"$(RAFTQ_NODE_ID).pem", "$(RAFTQ_NODE_ID).key"}
    assert mounted == {*own, "ca.pem", "tokens.toml", "node.token"}
    values = chart_file("values.yaml")
    assert values["metrics"]["tokenSecret"]["key"] == "metrics.token"
    manual = (REPOSITORY / "docs/deploying.md").read_text()
    assert "raftq token new node --file" in manual
    assert "raftq token new metrics --grant 'read:*' --file" in manual


def test_network_policy_limits_peer_port_to_nodes():
    by_kind = {one["kind"]: one["spec"] for one in yaml.safe_load_all(KUBERNETES_FILE.read_text())}
    policy, pods = by_kind["NetworkPolicy"], by_kind["StatefulSet"]["selector"]
    (container,) = by_kind["StatefulSet"]["template"]["spec"]["containers"]
    ports = {port["containerPort"]: port["name"] for port in container["ports"]}
    reached = {
        ports[port["port"]]: rule.get("from")
        for rule in policy["ingress"]
        for port in rule["ports"]
    }
    assert policy["podSelector"] == pods
    assert reached == {"https": None, "text": None, "peer": [{"podSelector": pods}]}


# --- the chart's values --------------------------------------------------------------------------


def chart_file(name: str) -> dict:
    return dict(yaml.safe_load((REPOSITORY / "deploy/chart" / name).read_text()))


def test_values_schema_accepts_unknown_keys_only_in_open_maps():
    validator = jsonschema.Draft7Validator(chart_file("values.schema.json"))
    values = chart_file("values.yaml") | {"global": {}, "enabled": True}  # as in a subchart
    validator.validate(values)

    def open_maps(section, path):
        section["unknown"] = "x"
        if validator.is_valid(values):
            yield ".".join(path)
        del section["unknown"]
        for key, value in section.items():
            if isinstance(value, dict):
                yield from open_maps(value, (*path, key))

    assert set(open_maps(values, ())) == {
        "settings",
        "global",
        "resources.requests",
        "resources.limits",
        "backup.resources.requests",
        "backup.resources.limits",
        "service.annotations",
        "nodeSelector",
        "affinity",
        "metrics.labels",
    }


@pytest.mark.parametrize(("backend", "is_valid"), [("postgres", True), ("pg", False)])
def test_values_schema_checks_backend(backend, is_valid):
    validator = jsonschema.Draft7Validator(chart_file("values.schema.json"))
    assert validator.is_valid(chart_file("values.yaml") | {"backend": backend}) == is_valid


# --- the compose file ----------------------------------------------------------------------------


def test_compose_file_is_valid(compose):
    PyCompose.from_yaml(yaml.safe_dump(compose.document))


def test_compose_validation_rejects_invalid_file(compose):
    compose.services["n1"]["healthcheck"] = {"interval": "5 parsecs"}
    with pytest.raises(ValueError, match="duration"):
        PyCompose.from_yaml(yaml.safe_dump(compose.document))


def test_compose_publishes_ports_once_and_only_on_loopback(compose):
    published = [
        port.rpartition(":")[0]
        for service in compose.services.values()
        for port in service.get("ports", ())
    ]
    assert len(published) == len(set(published)) == 8
    assert all(port.startswith("127.0.0.1:") for port in published)


def test_compose_services_are_bounded_and_hardened(compose):
    for name, service in compose.services.items():
        assert service["read_only"], name
        assert service["cap_drop"] == ["ALL"], name
        assert service["mem_limit"], name
        assert "no-new-privileges:true" in service["security_opt"], name
        assert "privileged" not in service, name
    for name in (*NODES, "prometheus"):
        assert compose.services[name]["restart"] == "unless-stopped"
        assert compose.services[name]["depends_on"]["secrets"] == {
            "condition": "service_completed_successfully"
        }


def test_compose_services_set_no_ulimits(compose):
    """Docker 20.10 does not start a container whose ``ulimits`` are above those that the engine may set."""
    assert [name for name, service in compose.services.items() if "ulimits" in service] == []


def test_compose_cli_has_no_writable_volume(compose):
    """Docker gives a ``VOLUME`` an anonymous volume, which ``read_only`` does not cover, and ``--rm`` deletes."""
    service, image = compose.services["raftq"], Dockerfile()
    assert image.value_of("WORKDIR") == image.value_of("VOLUME")
    assert service["tmpfs"] == [f"{image.value_of('VOLUME')}:ro"]
    assert all(mount.endswith(":ro") for mount in service["volumes"])


def test_compose_volumes_are_declared_and_used_and_files_exist(compose):
    sources = {
        mount.partition(":")[0]
        for service in compose.services.values()
        for mount in service.get("volumes", ())
    }
    files = {source for source in sources if source.startswith("./")}
    assert sources - files == set(compose.document["volumes"])
    assert all((REPOSITORY / file).is_file() for file in files)


def test_compose_mounts_ca_and_node_keys_only_in_their_service(compose):
    for name, service in compose.services.items():
        mounted = {mount.partition(":")[0] for mount in service.get("volumes", ())}
        secrets = {volume for volume in mounted if volume.startswith(("secrets-", "ca"))}
        if name != "secrets":
            assert len(secrets) <= 1, name
            assert "ca" not in secrets


@pytest.mark.parametrize("name", NODES)
def test_compose_node_settings_are_complete_and_secure(compose, name, tmp_path):
    """As they are, beyond loopback: the node itself says whether that is safe."""
    given = {**Dockerfile().env, **compose.services[name]["environment"]}
    env = child_environment({**given, "PATH": ""})
    shown = subprocess.run(
        [sys.executable, "-m", "raftq_cluster", "config", "show"],
        cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert shown.returncode == 0, shown.stderr
    assert shown.stderr == ""
    assert re.search(r"^insecure = false", shown.stdout, re.MULTILINE)
    assert re.search(rf'^node-id = "{name}"', shown.stdout, re.MULTILINE)
    assert re.search(rf'^peer-advertise = "{name}:7678"', shown.stdout, re.MULTILINE)
    assert compose.services[name]["hostname"] == name
    assert given["RAFTQ_DATA_DIR"] == "/var/lib/raftq"


def test_compose_grace_period_covers_drain(compose, tmp_path):
    shown = subprocess.run(
        [sys.executable, "-m", "raftq_cluster", "config", "show"],
        cwd=tmp_path, env=child_environment(), capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    drain = re.search(r'^drain = "(\d+)s"', shown.stdout, re.MULTILINE)
    assert drain is not None
    for name in NODES:
        grace = compose.services[name]["stop_grace_period"]
        assert int(grace.removesuffix("s")) >= 2 * int(drain[1])


# --- Prometheus ----------------------------------------------------------------------------------


def rules() -> list[dict]:
    document = yaml.safe_load((REPOSITORY / "deploy/alerts.yml").read_text())
    return [rule for group in document["groups"] for rule in group["rules"] if "alert" in rule]


def test_prometheus_scrapes_every_node_under_job_used_by_alerts(compose):
    document = yaml.safe_load((REPOSITORY / "deploy/prometheus.yml").read_text())
    jobs = {job["job_name"]: job for job in document["scrape_configs"]}
    targets = jobs["raftq"]["static_configs"][0]["targets"]
    assert targets == [f"{name}:7677" for name in NODES]
    asked_for = set(
        re.findall(r'job="(\w+)"', json.dumps([rule["expr"] for rule in rules()]).replace("\\", ""))
    )
    assert asked_for <= set(jobs)
    mounted = [mount.split(":")[1] for mount in compose.services["prometheus"]["volumes"]]
    folder = "/etc/prometheus/"
    assert folder + "prometheus.yml" in compose.services["prometheus"]["command"][0]
    assert {folder + file for file in document["rule_files"]} <= set(mounted)


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: rule["alert"])
def test_alert_rule_parses_and_has_description(rule):
    promql_parser.parse(rule["expr"])
    assert rule["labels"]["severity"] in {"info", "warning", "critical"}
    assert rule["annotations"]["summary"]
    assert rule["annotations"]["description"]
