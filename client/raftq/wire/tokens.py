"""Create tokens, and read and write the permissions in the tokens file.

A secret has 256 random bits and cannot be guessed, so the file stores a plain SHA-256 hash instead of a slow password
hash. An entry lists permissions as ``PERMISSION[,PERMISSION...]:PATTERN``. See ``docs/security.md``.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from secrets import token_urlsafe
from typing import Final

from raftq.wire.documents import Reply

PERMISSIONS: Final = ("read", "insert", "claim", "change", "delete", "admin", "signal")
ALL_PERMISSIONS: Final = "all"  # shorthand for all of PERMISSIONS
# Allows only exports, which have every queue. It is not among PERMISSIONS, because ``admin`` on * includes it.
BACKUP: Final = "backup"
_WORDS: Final = (*PERMISSIONS, BACKUP, ALL_PERMISSIONS)
PREFIX: Final = "rq_"  # lets secret scanners recognize tokens in repositories and logs
SECRET_BYTES: Final = 32
# The longest secret that a client may present. Ours are short, but those of a single sign-on provider are not.
MAX_SECRET_CHARS: Final = 8_000
# The most grants (a queue pattern with its permissions) of one token. Limited, because they go into log entries.
MAX_GRANTS: Final = 64
MAX_PATTERN_BYTES: Final = 256  # the same limit as for a queue name
MAX_NAME_CHARS: Final = 64

_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._@-]{{0,{MAX_NAME_CHARS - 1}}}")


class TokenReply(Reply):
    """The name and the permissions of the token in the request.

    If the node does not use tokens, the name is empty and the permission is ``all:*``.
    """

    name: str
    permissions: list[str]


def new_secret() -> str:
    """Return a random secret for a new token."""
    return PREFIX + token_urlsafe(SECRET_BYTES)


def digest_of(secret: str) -> str:
    """Return the hash that the tokens file stores for a secret: SHA-256, as 64 hexadecimal digits."""
    return sha256(secret.encode(errors="surrogateescape")).hexdigest()


def check_name(name: str) -> None:
    """Check that ``name`` is a valid name for a token.

    Raises:
        ValueError: the name is invalid.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a name of at most {MAX_NAME_CHARS} letters, digits and . _ @ -"
        )


def parse_permissions(texts: Iterable[str]) -> dict[str, frozenset[str]]:
    """Parse ``PERMISSION[,PERMISSION...]:PATTERN`` texts into a dict from pattern to permissions, merging duplicates.

    Raises:
        ValueError: a permission or a pattern is invalid, or there are too many patterns.
    """
    grants: dict[str, frozenset[str]] = {}
    for text in texts:
        words, _, pattern = text.partition(":")
        permissions = {word.strip() for word in words.split(",")}
        if unknown := permissions.difference(_WORDS):
            raise ValueError(f"{text!r}: {min(unknown)!r} is not one of {', '.join(_WORDS)}")
        _check_pattern(pattern, text)
        if BACKUP in permissions and pattern != "*":
            raise ValueError(f"{text!r}: a backup has all queues, so grant {BACKUP}:*")
        if ALL_PERMISSIONS in permissions:
            permissions = set(PERMISSIONS)
        grants[pattern] = grants.get(pattern, frozenset()) | permissions
    if len(grants) > MAX_GRANTS:
        raise ValueError(f"a token can have no more than {MAX_GRANTS} patterns, not {len(grants)}")
    return grants


def entry_text(name: str, digest: str, permissions: Sequence[str]) -> str:
    """Return one entry of the tokens file, as TOML. ``digest`` is the hash of the secret."""
    quoted = ", ".join(f'"{_escaped(text)}"' for text in permissions)
    return f'[[token]]\nname = "{name}"\nsha256 = "{digest}"\npermissions = [{quoted}]\n'


def _check_pattern(pattern: str, text: str) -> None:
    if not pattern or not pattern.isprintable() or " " in pattern:
        raise ValueError(f"{text!r} is not PERMISSION[,PERMISSION...]:PATTERN")
    if "*" in pattern[:-1]:
        raise ValueError(f"{text!r}: a pattern is a queue's name, or a prefix followed by one *")
    if len(pattern.encode()) > MAX_PATTERN_BYTES:
        raise ValueError(f"a pattern is longer than {MAX_PATTERN_BYTES} bytes")


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"')
