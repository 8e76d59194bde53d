"""``deploy/make-secrets`` makes the tokens follow the Compose file's list."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from raftq.wire.tokens import digest_of

SCRIPT = Path(__file__).parents[3] / "deploy/make-secrets"

pytestmark = pytest.mark.skipif(
    os.getuid() != os.getgid(), reason="the script gives files to the group with the user's id"
)


def make_secrets(folder: Path, line: str) -> dict[str, list[str]]:
    """Run the script with one more line in its list. Return the permissions that a node gets, by digest."""
    env = os.environ | dict.fromkeys(("NODE_UID", "PROMETHEUS_UID"), str(os.getuid()))
    env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
    env["TOKENS"] = f"prometheus read:*\n{line}\n"
    subprocess.run(["sh", SCRIPT, folder, "n1"], env=env, check=True, timeout=60)
    tokens = tomllib.loads((folder / "n1/tokens.toml").read_text())["token"]
    return {token["sha256"]: token["permissions"] for token in tokens}


@pytest.fixture
def digest(tmp_path: Path) -> str:
    make_secrets(tmp_path, "shop all:*")
    return digest_of((tmp_path / "client/shop.token").read_text().strip())


def test_make_secrets_narrows_permissions_and_keeps_the_secret(tmp_path, digest):
    with pytest.raises(subprocess.CalledProcessError):
        make_secrets(tmp_path, "shop misspelled:/shop/*")
    assert make_secrets(tmp_path, "shop read:/shop/*")[digest] == ["read:/shop/*"]


def test_make_secrets_does_not_revive_a_removed_secret(tmp_path, digest):
    assert digest not in make_secrets(tmp_path, "")
    assert list(tmp_path.glob("*/shop.*")) == []
    assert digest not in make_secrets(tmp_path, "shop all:*")
