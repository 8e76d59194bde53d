"""The package's own checks and tests, the contents of its file, and its types."""

import json
import tarfile
import tomllib
from pathlib import Path
from typing import Final

import pytest

from tests.support.apps.two_tenants import check_offboarding, function_of_guide
from tests.support.apps.written import written
from tests.support.in_process.deployments import over
from tests.support.in_process.node import MEMORY, http_server
from tests.typescript.projects import PACKAGE, ROOT, Project

pytestmark = pytest.mark.slow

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


def test_packed_file_has_licence_and_loads_as_commonjs(project: Project) -> None:
    licence = project.folder / "node_modules/raftq/LICENSE"
    assert licence.read_bytes() == (ROOT / "LICENSE").read_bytes()
    load = "node --no-experimental-require-module --print \"require('raftq').Client.name\""
    assert project.run(load) == "Client\n"


def test_lock_file_names_no_registry() -> None:
    assert '"resolved"' not in (PACKAGE / "package-lock.json").read_text("utf-8")


def test_tsc_refuses_wrong_calls_and_accepts_what_python_writes(project: Project) -> None:
    (project.folder / "offboard.ts").write_text(function_of_guide("ts"))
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
        f"{TSC} calls.ts written.ts pairs.ts failover.ts contract.ts offboard.ts",
        PYTHONPATH=str(ROOT),
    )


@pytest.mark.asyncio
async def test_offboard_function_of_guide_removes_only_that_tenant(project: Project) -> None:
    def offboard(group: str) -> bool:
        main = f"""
            import * as raftq from "raftq";
            console.log(await offboard(new raftq.Client("{cluster.url}", {{ timeoutMs: 60_000 }}), "/shop", "{group}"));
        """
        (project.folder / "leave.ts").write_text(function_of_guide("ts") + main)
        return project.run("node leave.ts") == "true\n"

    async with over("http", http_server, MEMORY)() as cluster:
        await check_offboarding(cluster, offboard)
