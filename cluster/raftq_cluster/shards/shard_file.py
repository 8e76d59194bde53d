"""Read the shards file, which says where the nodes of each shard are, and which shard first owns each prefix.

A shard owns prefixes. A name's prefix is its first segment: ``/mail/out`` and ``mail`` both belong to the shard that
owns ``mail``. The default shard has no list of prefixes, and owns everything else.

All nodes have the same file, with the secret with which shards authenticate each other; see ``docs/shards.md``.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq.system.text_files import UnusableFileError, read_text
from raftq_cluster.config import StartError
from raftq_cluster.config.files import WatchedFiles, is_exposed

MAX_FILE_BYTES: Final = 2**20
MAX_SHARDS: Final = 32
MIN_SECRET_BYTES: Final = 16  # shorter ones can be guessed
_PREFIX: Final = re.compile(r"[^/*\s]+")
_ADDRESS: Final = re.compile(r"\S+:(?P<port>[1-9][0-9]{0,4})")
_MAX_PORT: Final = 65_535


class Shard(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One shard, as the file describes it."""

    nodes: tuple[str, ...]  # their ``--peer`` addresses; one reachable node is enough
    prefixes: tuple[str, ...] | None = None  # None in the default shard


class ShardFile(WatchedFiles):
    """The shards file. The constructor reads it or raises ``StartError``. ``own`` names this node's shard."""

    what = "shards file"
    # Set by each reload.
    shards: Mapping[str, Shard]
    secret: bytes
    default_shard: str
    owners: dict[str, str]  # the shard of each listed prefix, unless it has moved (see ``owners``)

    def __init__(self, path: Path, own: str) -> None:
        super().__init__(path)
        self.own = own
        self.on_change: Callable[[], None] = lambda: None  # called after each reload
        self.load()

    def _read(self) -> None:
        (path,) = self._paths
        try:
            text = read_text(path, MAX_FILE_BYTES)
        except UnusableFileError as error:
            raise StartError(f"--shards: {error}") from error
        if is_exposed(path):
            raise StartError(f"--shards: other users can read or change {path}: chmod 600 {path}")
        try:
            document = msgspec.toml.decode(text, type=dict[str, Any])
            secret = str(document.pop("secret", "")).encode()
            shards = msgspec.convert(document, dict[str, Shard])
        except msgspec.DecodeError as error:
            raise StartError(f"--shards: {path}: {error}") from None
        if why := next(_errors(self.own, secret, shards), ""):
            raise StartError(f"--shards: {path}: {why}")
        self.shards, self.secret = shards, secret
        self.owners = {prefix: name for name in shards for prefix in shards[name].prefixes or ()}
        self.default_shard = next(name for name, shard in shards.items() if shard.prefixes is None)
        self.on_change()


def _errors(own: str, secret: bytes, shards: Mapping[str, Shard]) -> Iterator[str]:
    """Yield a message for each error in the file."""
    if len(secret) < MIN_SECRET_BYTES:
        yield f'it needs a secret of at least {MIN_SECRET_BYTES} characters: secret = "..." from openssl rand -hex 32'
    if own not in shards:
        yield f"there is no shard {own!r}, which --shard names"
    if len(shards) > MAX_SHARDS:
        yield f"{len(shards)} shards; there can be {MAX_SHARDS}"
    if sum(shard.prefixes is None for shard in shards.values()) != 1:
        yield "exactly one shard must have no prefixes: it is the default shard. Give an empty shard prefixes = []"
    yield from (f"the shard {name} has no nodes" for name in shards if not shards[name].nodes)
    owners = Counter(prefix for shard in shards.values() for prefix in shard.prefixes or ())
    yield from (
        f"several shards have the prefix {prefix}" for prefix in owners if owners[prefix] > 1
    )
    for prefix in filterfalse(_PREFIX.fullmatch, owners):
        yield f"{prefix!r} is not the first segment of a name, such as mail"
    for name, shard in shards.items():
        for address in filterfalse(_is_address, shard.nodes):
            yield f"{address!r}, of the shard {name}, is not HOST:PORT"


def _is_address(text: str) -> bool:
    match = _ADDRESS.fullmatch(text)
    return match is not None and int(match["port"]) <= _MAX_PORT
