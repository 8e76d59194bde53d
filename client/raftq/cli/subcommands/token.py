"""``raftq token new``: create a token, and print its entry for the nodes' tokens file."""

import fcntl
import os
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from raftq.cli.commands import Entry, LazyGroup, Subcommand
from raftq.cli.invocation import Invocation, quiet_option
from raftq.cli.printing.terminal import echo, make_stdout_private
from raftq.platforms import sync
from raftq.system.text_files import UnusableFileError, read_text

_SUBCOMMANDS: Final = {"Commands": {"new": Entry("token:new", "Create a token")}}
_open_private: Final = partial(os.open, mode=0o600)


@click.group(
    "token",
    cls=LazyGroup,
    sections=_SUBCOMMANDS,
    examples=("raftq token new worker --grant claim,change,delete:/mail/*",),
)
def command() -> None:
    """Create tokens for clients."""


@click.command(
    "new",
    cls=Subcommand,
    examples=(
        "raftq token new admin --grant all:* --file tokens.toml",
        "raftq token new mailer --grant claim,change,delete:/mail/out --grant insert:/mail/sent",
    ),
)
@click.argument("name")
@click.option(
    "--grant",
    "grants",
    multiple=True,
    metavar="PERMISSION[,…]:PATTERN",
    help="Permissions, and the queues they apply to; repeatable. Without any, the token can do only what"
    " the node's policy agent allows.",
)
@click.option(
    "--file",
    "path",
    metavar="FILE",
    help="Append the entry to this tokens file; create it if necessary.",
)
@quiet_option
@click.pass_obj
def new(invocation: Invocation, name: str, grants: tuple[str, ...], path: str | None) -> None:
    """Create a token, and print its secret on stdout.

    The secret is not stored anywhere, so you cannot print it again.

    PERMISSION is read, insert, claim, change, delete, admin, signal or all. PATTERN is a queue name, or a
    prefix followed by *. To move tasks, a client needs delete on the old queue and insert on the new one.
    The grant backup:* allows only raftq export.

    --file adds the token to that file. A node that was started with --tokens and the same file
    accepts it within a second. Without --file, the entry is printed on stderr.
    """
    from raftq.wire.tokens import check_name, digest_of, entry_text, new_secret, parse_permissions

    try:
        check_name(name)
        parse_permissions(grants)
    except ValueError as error:
        raise click.UsageError(f"{error}.") from None
    secret = new_secret()
    entry = entry_text(name, digest_of(secret), grants)
    if path is None:
        echo("# for the nodes' tokens file:", *entry.splitlines(), err=True)
    else:
        _append(Path(path), entry)
        invocation.say(f"token {name} is in {path}; its secret is shown this once:")
    make_stdout_private()
    echo(secret)


def _append(path: Path, entry: str) -> None:
    """Add an entry by replacing the file atomically, so that a node never reads a partial file."""
    try:
        path = path.resolve()  # replace the target of a symbolic link, and not the link
        with _locked(path.parent):
            before = read_text(path) if path.exists() else ""
            tomllib.loads(before)  # otherwise a node would refuse the file, and so the new token
            temporary = path.with_name(f".{path.name}.new")
            temporary.unlink(missing_ok=True)  # from a run that was killed
            try:
                with open(temporary, "x", encoding="utf-8", opener=_open_private) as file:
                    if path.exists():
                        _copy_permissions(path, file.fileno())
                    file.write(f"{before.rstrip()}\n\n{entry}".lstrip())
                    file.flush()
                    sync(file.fileno())
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
    except UnusableFileError as error:
        raise click.ClickException(str(error)) from None
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise click.ClickException(f"{path}: {getattr(error, 'strerror', error)}") from None


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Serialize concurrent runs of this command. The lock is on the directory, because the file is replaced."""
    fd = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _copy_permissions(path: Path, fd: int) -> None:
    """Give the new file ``fd`` the owner, group and mode of ``path``, so that the node can still read it."""
    old = path.stat()
    try:
        os.fchown(fd, old.st_uid, old.st_gid)
    except PermissionError:  # only root may change a file's owner
        raise click.ClickException(
            f"{path}: you cannot keep its owner and group, so the node could no longer read it; run this as root"
        ) from None
    os.fchmod(fd, old.st_mode & 0o777)
