"""Find the file with the secret that all nodes of a cluster share, and reload it when it changes.

Without ``--cluster-secret-file``, all nodes that a user runs on one machine share a file in the user's home directory.
The node that starts first creates it. If that file cannot be created or read, as in a service or a container without a
home directory, the node keeps a secret of its own in its data directory.
"""

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from typing import Final

from raftq.system.text_files import UnusableFileError, read_text
from raftq_cluster import platforms
from raftq_cluster.config import StartError
from raftq_cluster.config.files import WatchedFiles, is_exposed

FILE_NAME: Final = "cluster-secret"
MIN_BYTES: Final = 16  # shorter secrets can be guessed
_MAX_BYTES: Final = 4_096
_GENERATED_BYTES: Final = 32
_FLAG: Final = "--cluster-secret-file"


class ClusterSecret(WatchedFiles):
    """The secret of a cluster.

    Args:
        configured_path: the path that the operator gave; "" uses or creates the user's default file.
        data_dir: the node's data directory. It must exist when ``value`` is first called.
        environ: the environment of the process.
    """

    what = "cluster secret"

    def __init__(self, configured_path: str, data_dir: Path, environ: Mapping[str, str]) -> None:
        super().__init__()
        self._configured_path = configured_path
        self._folders = tuple(_folders(data_dir, environ))
        self.path = Path(configured_path)
        """The path of the secret file. Valid after the first call of ``value``."""
        self._value = b""

    def value(self) -> bytes:
        """Return the secret. The first call finds or creates the file.

        Raises:
            StartError: there is no usable file.
        """
        if not self._value:
            self.path = (
                Path(self._configured_path)
                if self._configured_path
                else _find_or_create_file(self._folders)
            )
            self._paths = (self.path,)
            self.load()
        return self._value

    def refresh(self, *, always: bool = False) -> None:
        """Reload the file if it has changed. Does nothing before ``value`` has loaded it."""
        if self._value:
            super().refresh(always=always)

    def _read(self) -> None:
        path = self.path
        try:
            data = read_text(path, _MAX_BYTES).encode().strip()
        except UnusableFileError as error:
            raise StartError(f"{_FLAG}: {error}") from error
        if is_exposed(path):
            raise StartError(f"{_FLAG}: other users can read or change {path}: chmod 600 {path}")
        if len(data) < MIN_BYTES:
            raise StartError(
                f"{_FLAG}: {path} has {len(data)} characters, and a secret has {MIN_BYTES} to {_MAX_BYTES}:"
                f" openssl rand -hex 32 > {path}"
            )
        self._value = data


def _folders(data_dir: Path, environ: Mapping[str, str]) -> Iterator[Path]:
    """Yield the directories that can hold the default secret file, in order of preference."""
    config, home = environ.get("XDG_CONFIG_HOME", ""), environ.get("HOME", "")
    if Path(config).is_absolute():
        yield Path(config, "raftq")
    elif Path(home).is_absolute():
        yield Path(home, ".config", "raftq")
    yield data_dir


def _find_or_create_file(folders: tuple[Path, ...]) -> Path:
    """Find or create the secret file in the first usable folder, and return its path."""
    reason = ""
    for folder in folders:
        path = folder / FILE_NAME
        try:
            if not path.exists():
                _create(path)
            path.open("rb").close()  # check access: a run under sudo may have created it as root
        except OSError as error:
            reason = f"{path}: {error.strerror}"
        else:
            return path
    raise StartError(
        f"{_FLAG}: no secret can be stored ({reason}): create a file, and pass its path with this flag"
    )


def _create(path: Path) -> None:
    """Create the file with a new secret. If several nodes do so at once, the first one wins."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", prefix=f".{path.name}.", dir=path.parent) as temporary:
        temporary.write(f"{token_hex(_GENERATED_BYTES)}\n")
        temporary.flush()
        platforms.sync(temporary.fileno())
        with suppress(FileExistsError):
            os.link(temporary.name, path)  # atomic, and never replaces an existing file
