"""The package's own checks and tests, the contents of its file, and its types."""

import json
import re
import tarfile
import tomllib
from pathlib import Path
from typing import Final

import pytest

from tests.support.apps.written import written
from tests.typescript.projects import PACKAGE, ROOT, Project

pytestmark = pytest.mark.slow

OPENAPI: Final = ROOT / "docs/openapi.json"
TSC: Final = "tsc --noEmit --strict --skipLibCheck --module nodenext --lib esnext"


@pytest.mark.parametrize("script", ["check", "test"])
def test_npm_script_passes(env: dict[str, str], script: str) -> None:
    Project(PACKAGE, env).run(f"npm run {script}")


def test_packed_file_has_release_version_and_no_dependencies(packed: Path) -> None:
    with tarfile.open(packed) as archive:
        manifest = json.load(archive.extractfile("package/package.json"))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert manifest["version"] == project["version"]
    assert [it for it in manifest if it.lower().endswith("dependencies")] == ["devDependencies"]


def test_lock_file_names_no_registry() -> None:
    assert '"resolved"' not in (PACKAGE / "package-lock.json").read_text("utf-8")


def test_tsc_refuses_wrong_calls_and_accepts_what_python_writes(project: Project) -> None:
    with (project.folder / "written.ts").open("a") as file:
        for name, it in written():
            for value, type_ in (
                (it.external_args, f'Written["/written/{name}_external"]["args"]'),
                (it.result, f'Written["/written/{name}"]["result"]'),
            ):
                print(f"({json.dumps(value)}) satisfies {type_};", file=file)
    project.run(
        "raftq schema tests.support.apps.catalog | json2ts > catalog.d.ts;"
        "raftq schema tests.support.apps.written | json2ts > written_types.d.ts;"
        f"{TSC} calls.ts written.ts pairs.ts failover.ts",
        PYTHONPATH=str(ROOT),
    )


def sent_schemas() -> set[str]:
    """Return the names of the schemas that can be part of a request."""
    api = json.loads(OPENAPI.read_text("utf-8"))
    due = [it.get("requestBody") for path in api["paths"].values() for it in path.values()]
    names = set[str]()
    while new := set(re.findall(r'"#/components/schemas/([^"]+)', json.dumps(due))) - names:
        names |= new
        due = [api["components"]["schemas"][it] for it in new]
    return names


def test_wire_types_match_openapi(project: Project) -> None:
    source, sent = (PACKAGE / "src/wire.ts").read_text("utf-8"), sent_schemas()
    names = re.findall(r"^export (?:type|interface) (\w+)", source, re.MULTILINE)
    assert {"Insert", "Task"} <= set(names)
    with (project.folder / "wire.ts").open("a") as file:
        for name in names:
            ours, theirs = f"wire.{name}", f'Api["{name}"]'
            from_to = f"{ours}, {theirs}" if name in sent else f"{theirs}, {ours}"
            print(f"assignable<{from_to}>(); none<Unknown<{ours}, {theirs}>>();", file=file)
    generate = 'openapi-typescript "$OPENAPI" --empty-objects-unknown --output openapi.d.ts'
    project.run(f"{generate}; {TSC} wire.ts", OPENAPI=str(OPENAPI))
