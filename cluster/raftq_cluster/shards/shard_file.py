"""Read the shards file, which says which shard owns which queues and where its nodes are.

A shard owns prefixes. A name's prefix is its first segment: ``/mail/out`` and ``mail`` both belong to the shard that
owns ``mail``. The default shard lists no prefixes and owns everything else. A prefix is moving while the file also
names its old shard.

All nodes have the same file, with the secret with which shards authenticate each other; see ``docs/shards.md``.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq_cluster.config import StartError
from raftq_cluster.config.files import WatchedFiles, read_secret

MAX_FILE_BYTES: Final = 2**20
MAX_SHARDS: Final = 32
MIN_SECRET_BYTES: Final = 16  # shorter ones can be guessed
MAX_NAMES: Final = 100_000  # the size of the cache that maps names to shards
_PREFIX: Final = re.compile(r"[^/*\s]+")
_ADDRESS: Final = re.compile(r"\S+:(?P<port>[1-9][0-9]{0,4})")
_MAX_PORT: Final = 65_535


class Shard(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One shard, as the file describes it."""

    nodes: tuple[str, ...]  # their ``--peer`` addresses; one reachable node is enough
    prefixes: tuple[str, ...] = ()
    was: Mapping[str, str] = {}  # a prefix that is moving to this shard -> its old shard


class ShardFile(WatchedFiles):
    """The shards file. The constructor reads it or raises ``StartError``. ``own`` names this node's shard."""

    what = "shards file"
    # Set by each reload.
    shards: Mapping[str, Shard]
    secret: bytes
    default_shard: str
    sole_owner: Callable[[str], str]  # ``_sole_owner`` with a cache
    _owners: Mapping[str, tuple[str, ...]]  # by prefix, see ``owners``

    def __init__(self, path: Path, own: str) -> None:
        super().__init__(path)
        self.own = own
        self.on_change: Callable[[], None] = lambda: None  # called after each reload
        self.load()

    def owners(self, name: str) -> tuple[str, ...]:
        """Return the shard that owns a queue or namespace, followed by its old shard if the name is moving."""
        return self._owners.get(_first_segment(name), (self.default_shard,))

    def old_owner(self, name: str) -> str:
        """Return the shard that a name is moving from, or its owner if it is not moving."""
        return self.owners(name)[-1]

    def _sole_owner(self, name: str) -> str:
        """Return the shard that has all tasks of a queue, or "" while it is moving."""
        owners = self.owners(name)
        return owners[0] if len(owners) == 1 else ""

    def matching(self, patterns: Iterable[str], prefixes: Iterable[str] = ()) -> set[str]:
        """Return the shards that can have matching queues, or all shards if there is no pattern and no prefix.

        A pattern is the name of a queue, or a prefix followed by ``*``.
        """
        shards = set[str]()
        for pattern in (*patterns, *[f"{prefix}*" for prefix in prefixes]):
            segment = _first_segment(pattern)
            if segment.endswith("*"):
                matches = [owned for owned in self._owners if owned.startswith(segment[:-1])]
                shards.update(*map(self.owners, matches))
                shards.add(self.default_shard)  # the pattern also matches unlisted prefixes
            else:
                shards.update(self.owners(pattern))
        return shards or set(self.shards)

    def owned(self) -> dict[str, str]:
        """Return the prefixes of each shard, as text for display."""
        return {
            name: ", ".join(shard.prefixes) or "all others" for name, shard in self.shards.items()
        }

    def _read(self) -> None:
        (path,) = self._paths
        try:
            data, is_exposed = read_secret(path, MAX_FILE_BYTES)
        except OSError as error:
            raise StartError(f"--shards: {path} cannot be read: {error.strerror}") from error
        if is_exposed:
            raise StartError(f"--shards: other users can read or change {path}: chmod 600 {path}")
        try:
            document = msgspec.toml.decode(data.decode("utf-8-sig"), type=dict[str, Any])
            secret = str(document.pop("secret", "")).encode()
            shards = msgspec.convert(document, dict[str, Shard])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StartError(f"--shards: {path}: {error}") from None
        if why := next(_errors(self.own, secret, shards), ""):
            raise StartError(f"--shards: {path}: {why}")
        self.shards, self.secret = shards, secret
        self._owners = {
            prefix: (name, shard.was[prefix]) if prefix in shard.was else (name,)
            for name, shard in shards.items()
            for prefix in shard.prefixes
        }
        # A new cache, because owners may have changed.
        self.sole_owner = lru_cache(MAX_NAMES)(self._sole_owner)
        self.default_shard = next(name for name, shard in shards.items() if not shard.prefixes)
        self.on_change()


def _errors(own: str, secret: bytes, shards: Mapping[str, Shard]) -> Iterator[str]:
    """Yield a message for each error in the file."""
    if len(secret) < MIN_SECRET_BYTES:
        yield f'it needs a secret of at least {MIN_SECRET_BYTES} characters: secret = "..." from openssl rand -hex 32'
    if own not in shards:
        yield f"there is no shard {own!r}, which --shard names"
    if len(shards) > MAX_SHARDS:
        yield f"{len(shards)} shards; there can be {MAX_SHARDS}"
    if sum(not shard.prefixes for shard in shards.values()) != 1:
        yield "exactly one shard must have no prefixes: it is the default shard"
    yield from (f"the shard {name} has no nodes" for name in shards if not shards[name].nodes)
    owners = Counter(prefix for shard in shards.values() for prefix in shard.prefixes)
    yield from (
        f"several shards have the prefix {prefix}" for prefix in owners if owners[prefix] > 1
    )
    for prefix in filterfalse(_PREFIX.fullmatch, owners):
        yield f"{prefix!r} is not the first segment of a name, such as mail"
    for name, shard in shards.items():
        for address in filterfalse(_is_address, shard.nodes):
            yield f"{address!r}, of the shard {name}, is not HOST:PORT"
        for prefix, old in shard.was.items():
            if prefix not in shard.prefixes or old == name or old not in shards:
                yield f"the shard {name} cannot have taken the prefix {prefix!r} from {old!r}"


def _is_address(text: str) -> bool:
    match = _ADDRESS.fullmatch(text)
    return match is not None and int(match["port"]) <= _MAX_PORT


def _first_segment(name: str) -> str:
    return name.lstrip("/").partition("/")[0]
