"""A real ``raftqd`` with TLS and tokens, whose files ``raftq cert dev`` and ``raftq token new`` have made.

with SecuredNode(tmp_path) as node:
    with raftq.Client(node.url, credentials=node.credentials("ops")) as client: ...
"""

import subprocess
from pathlib import Path
from typing import Self

import raftq
from tests.support.processes import node
from tests.support.processes.node import NodeProcess


def run_raftq(*arguments: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[str]:
    """Run the command as a user would, with these variables."""
    return node.run_raftq(*arguments, cwd=cwd, env=env)


class SecuredNode:
    """One node, its certificates in ``certs`` and its tokens in ``tokens.toml``, both in its folder."""

    def __init__(self, folder: Path, *flags: str) -> None:
        self.folder = folder
        self.certs = folder / "certs"
        self.tokens = folder / "tokens.toml"
        self.secrets: dict[str, str] = {}
        self.certify()
        self.grant("ops", "all:*")
        self.process = NodeProcess(
            folder / "data",
            "--tls-cert", str(self.certs / "n1.pem"), "--tls-key", str(self.certs / "n1.key"),
            "--tokens", str(self.tokens), *flags,
        )  # fmt: skip

    def __enter__(self) -> Self:
        self.process.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()

    def certify(self) -> None:
        """Create or renew the certificates of the node and of a client."""
        run_raftq("cert", "dev", "--out", str(self.certs), "n1", cwd=self.folder).check_returncode()

    def grant(self, name: str, *permissions: str) -> str:
        """Make a token; returns its secret."""
        grants = [word for right in permissions for word in ("--grant", right)]
        made = run_raftq("token", "new", name, *grants, "--file", str(self.tokens), cwd=self.folder)
        made.check_returncode()
        self.secrets[name] = made.stdout.strip()
        return self.secrets[name]

    def revoke_all(self) -> None:
        """Take all tokens away."""
        aside = self.tokens.with_suffix(".new")
        aside.touch(0o600)
        aside.replace(self.tokens)

    def credentials(self, name: str = "", *, certified: bool = False) -> raftq.Credentials:
        """Return credentials with the token ``name``, if any. ``certified`` adds a client certificate."""
        own = ("client.pem", "client.key") if certified else ("", "")
        cert, key = (str(self.certs / file) if file else "" for file in own)
        return raftq.Credentials(
            token=self.secrets.get(name, ""), ca=str(self.certs / "ca.pem"), cert=cert, key=key
        )

    @property
    def url(self) -> str:
        """The URL of the text protocol's port."""
        return f"raftqs://{self.process.facts['text']}"

    @property
    def http_url(self) -> str:
        """The URL of the HTTP port."""
        return f"https://{self.process.facts['http']}"
