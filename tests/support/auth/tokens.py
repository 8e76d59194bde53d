"""Tokens for tests: a file with the permissions that a test gives, and its store.

    tokens = Tokens(tmp_path, worker=["claim:/mail/*"])
    async with serving(tokens=tokens.store) as node: ...
    tokens.write(worker=[...])     # also reloads the store

The secret of a token is ``rq_`` followed by its name.
"""

from collections.abc import Sequence
from pathlib import Path

from raftq.wire.tokens import PERMISSIONS, digest_of, entry_text
from raftq_cluster.auth.store import TokenStore


def secret_of(name: str) -> str:
    """The secret of the token of this name."""
    return f"rq_{name}"


def write_tokens(path: Path, **permissions: Sequence[str]) -> None:
    """Write a tokens file atomically."""
    aside = path.with_suffix(".new")
    aside.write_text(
        "\n".join(
            entry_text(name, digest_of(secret_of(name)), r) for name, r in permissions.items()
        )
    )
    aside.chmod(0o600)
    aside.replace(path)


def all_but(permission: str, pattern: str = "*") -> list[str]:
    """Every permission but one."""
    return [f"{','.join(name for name in PERMISSIONS if name != permission)}:{pattern}"]


class Tokens:
    """A tokens file, and the ``TokenStore`` through which a node reads it."""

    def __init__(self, folder: Path, **permissions: Sequence[str]) -> None:
        self.path = folder / "tokens.toml"
        write_tokens(self.path, **permissions)
        self.store = TokenStore(self.path)

    def write(self, **permissions: Sequence[str]) -> None:
        """Replace the tokens in the file, and reload the store."""
        write_tokens(self.path, **permissions)
        self.store.refresh(always=True)
