"""The file with the secret of a cluster: where it is, who creates it, and what is wrong with it."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftq_cluster.auth.cluster_secret import ClusterSecret
from raftq_cluster.config import StartError

SECRET = b"0123456789abcdef"


def own(home: Path, data_dir: Path, **environ: str) -> ClusterSecret:
    return ClusterSecret("", data_dir, {"HOME": str(home), **environ})


def secret_file(path: Path, data: bytes = SECRET, mode: int = 0o600) -> Path:
    path.write_bytes(data)
    path.chmod(mode)
    return path


def test_cluster_secret_is_shared_by_nodes_starting_concurrently(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        found = set(pool.map(lambda n: own(tmp_path, tmp_path / str(n)).value(), range(8)))
    assert len(found) == 1
    folder = tmp_path / ".config" / "raftq"
    (file,) = folder.iterdir()
    assert file.read_bytes().strip() in found
    assert (folder.stat().st_mode & 0o777, file.stat().st_mode & 0o777) == (0o700, 0o600)


def test_cluster_secret_differs_per_user(tmp_path: Path) -> None:
    one, other = own(tmp_path / "ada", tmp_path), own(tmp_path / "bob", tmp_path)
    assert one.value() != other.value()


def test_cluster_secret_honors_xdg_config_home(tmp_path: Path) -> None:
    own(tmp_path, tmp_path, XDG_CONFIG_HOME=str(tmp_path / "etc")).value()
    assert (tmp_path / "etc" / "raftq" / "cluster-secret").exists()


@pytest.mark.parametrize("home", ["", "relative", "/dev/null"])
def test_cluster_secret_falls_back_to_data_dir_without_home(tmp_path: Path, home: str) -> None:
    made = ClusterSecret("", tmp_path, {"HOME": home}).value()
    assert (tmp_path / "cluster-secret").read_bytes().strip() == made
    assert ClusterSecret("", tmp_path, {"HOME": home}).value() == made


def test_cluster_secret_falls_back_when_home_file_is_unreadable(
    tmp_path: Path,
) -> None:
    (tmp_path / ".config" / "raftq" / "cluster-secret").mkdir(parents=True)
    made = own(tmp_path, tmp_path).value()
    assert (tmp_path / "cluster-secret").read_bytes().strip() == made


def test_cluster_secret_explains_lack_of_writable_location() -> None:
    with pytest.raises(
        StartError, match=r"--cluster-secret-file: no secret can be stored .*pass its path"
    ):
        ClusterSecret("", Path("/dev/null"), {}).value()


def test_cluster_secret_uses_named_file(tmp_path: Path) -> None:
    file = secret_file(tmp_path / "own", SECRET + b"\n")
    assert ClusterSecret(str(file), tmp_path, {"HOME": str(tmp_path)}).value() == SECRET
    assert [path.name for path in tmp_path.iterdir()] == ["own"]


@pytest.mark.parametrize(
    ("data", "mode", "why"),
    [
        (b"", 0o600, "has 0 characters, and a secret has 16"),
        (b"too short\n", 0o600, "has 9 characters"),
        (SECRET, 0o640, "other users can read or change"),
        (SECRET, 0o604, "chmod 600"),
        (None, 0, "cannot be read: No such file"),
    ],
)
def test_cluster_secret_rejects_unusable_file_in_one_sentence(
    tmp_path: Path, data: bytes | None, mode: int, why: str
) -> None:
    file = tmp_path / "own"
    if data is not None:
        secret_file(file, data, mode)
    with pytest.raises(StartError, match=f"^--cluster-secret-file: .*{why}"):
        ClusterSecret(str(file), tmp_path, {}).value()


def test_cluster_secret_reloads_changed_file_unless_invalid(tmp_path: Path) -> None:
    file = secret_file(tmp_path / "own")
    secret = ClusterSecret(str(file), tmp_path, {})
    secret.value()
    secret_file(file, b"the second secret")
    secret.refresh()
    assert (secret.value(), secret.failure) == (b"the second secret", "")
    secret_file(file, b"")
    secret.refresh()
    assert secret.value() == b"the second secret"
    assert "has 0 characters" in secret.failure
