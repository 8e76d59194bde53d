"""Read the settings from ``raftq.toml``, then from ``RAFTQ_…`` variables, then from flags. The last value wins.

For ``raftqd config show``, the source of each value is stored with it. An error names the flag, variable or key. This
module opens neither ports nor the data directory.
"""

from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from raftq.system.text_files import UnusableFileError, read_text
from raftq.wire.durations import duration_ms
from raftq.wire.sizes import parse_size
from raftq_cluster.config.errors import EXIT_USAGE, StartError
from raftq_cluster.config.settings import (
    JOIN_WAIT,
    MIB,
    OPTIONS,
    OPTIONS_BY_PUBLIC_NAME,
    SENSITIVE_SETTINGS,
    Address,
    Option,
    Settings,
    advertised_address,
    initial_members,
    join_addresses,
)

DEFAULT_FILE: Final = "raftq.toml"
CONFIG_FLAG: Final = "--config"
CONFIG_VARIABLE: Final = "RAFTQ_CONFIG"
MAX_FILE_BYTES: Final = 1 * MIB  # a settings file is some kilobytes; anything larger is a mistake
_SIMILARITY: Final = 0.8  # how similar a known name must be to be suggested for a typo
_EXPECTED_FORMATS: Final = {
    "node_id": "a name of at most 63 letters, digits, '.', '_' and '-'",
    "postgres_schema": "a name of at most 50 lowercase letters, digits and underscores that begins with no digit",
    "authorize": "opa: and a URL without a path, such as opa:http://127.0.0.1:8181",
    "postgres_dsn": "a connection string",
    "sqs_origin": "a URL without a user or a path, such as https://sqs.example.org",
    "peer_advertise": "HOST:PORT",
    "http_advertise": "HOST:PORT",
    "text_advertise": "HOST:PORT",
    "join": "HOST:PORT, several with commas between them, or wait",
    "initial_cluster": "ID=HOST:PORT,... with each id and address once",
}
# Variables of raftq's clients. The node ignores them and does not report them as typos.
_CLIENT_VARIABLES: Final = {
    f"RAFTQ_{name}" for name in ("URL", "TOKEN", "TOKEN_FILE", "CA", "CERT", "KEY", "CLAIMANT")
}
_NON_SETTING_VARIABLES: Final = {CONFIG_VARIABLE} | _CLIENT_VARIABLES


class Loaded(NamedTuple):
    """The settings, the source of each (``default``, a file, a variable or a flag), and warnings."""

    settings: Settings
    origins: dict[str, str]
    warnings: tuple[str, ...]


def load(
    flags: Mapping[str, str | bool | None],
    environ: Mapping[str, str],
    *,
    config: str | None = None,
    directory: Path,
) -> Loaded:
    """Load and validate the settings from the file, the environment and the flags.

    Args:
        flags: the command line's values by ``Option.public_name``; None means that the flag was not given.
        environ: the process's environment; an empty variable counts as unset.
        config: the file that ``--config`` named.
        directory: where to look for ``raftq.toml`` if neither a flag nor a variable names a file.

    Raises:
        StartError: a setting is not valid. The exit code is ``EXIT_USAGE``.
    """
    values: dict[str, Any] = {}
    origins = dict.fromkeys(OPTIONS, "default")
    for option, raw, origin, is_typed in _raw_values(flags, environ, config, directory):
        values[option.name] = _parse_value(option, raw, origin, strict=is_typed)
        origins[option.name] = origin
    settings = Settings(**values)
    _check_combinations(settings, origins)
    return Loaded(settings, origins, tuple(_typo_warnings(environ)))


def load_one(
    name: str,
    flags: Mapping[str, str | bool | None],
    environ: Mapping[str, str],
    *,
    config: str | None,
    directory: Path,
) -> Any:
    """Return the value of the setting ``name`` as :func:`load` finds it, without validating the other settings."""
    value = getattr(Settings(), name)
    for option, raw, origin, is_typed in _raw_values(flags, environ, config, directory):
        if option.name == name:
            value = _parse_value(option, raw, origin, strict=is_typed)
    return value


class _RawValue(NamedTuple):
    option: Option
    value: Any
    origin: str  # the flag, the variable, or the file and its key
    is_typed: bool = False  # from TOML, so it must already have the right type


def _raw_values(
    flags: Mapping[str, str | bool | None],
    environ: Mapping[str, str],
    config: str | None,
    directory: Path,
) -> Iterator[_RawValue]:
    """Yield the values from the file, then from the environment, then from the flags."""
    file = config or environ.get(CONFIG_VARIABLE)
    origin = CONFIG_FLAG if config else CONFIG_VARIABLE
    path = Path(file) if file else directory / DEFAULT_FILE
    if file or path.is_file():
        yield from _from_file(path, origin if file else "settings")
    for option in OPTIONS.values():
        if raw := environ.get(option.variable):
            yield _RawValue(option, raw, option.variable)
    for name, value in flags.items():
        if value is not None:
            option = OPTIONS_BY_PUBLIC_NAME[name]
            yield _RawValue(option, value, option.flag)


def _from_file(path: Path, origin: str) -> Iterator[_RawValue]:
    """Yield the values of a settings file. ``origin`` is the flag or variable to name if it cannot be read."""
    try:
        document = msgspec.toml.decode(read_text(path, MAX_FILE_BYTES))
    except UnusableFileError as error:
        raise _usage_error(f"{origin}: {error}") from None
    except msgspec.DecodeError as error:
        raise _usage_error(f"{path} is not TOML: {error}") from None
    by_key = {option.key: option for option in OPTIONS.values()}
    for key, value in document.items():
        if key not in by_key:
            raise _usage_error(f"{path} has the unknown key {key}{_suggestion(key, by_key)}")
        yield _RawValue(by_key[key], value, f"{path}, {key}", is_typed=True)


def _parse_value(option: Option, raw: Any, origin: str, *, strict: bool) -> Any:
    try:
        if option.plain_type is Address:
            return Address.parse(raw)
        if option.metavar == "DURATION":
            return msgspec.convert(duration_ms(raw), option.type)
        if option.metavar == "SIZE" and isinstance(raw, str):
            return msgspec.convert(parse_size(raw), option.type, strict=strict)
        return msgspec.convert(raw, option.type, strict=strict)
    except (msgspec.ValidationError, ValueError, AttributeError):
        # Address.parse raises the AttributeError, for a TOML value that is not a string.
        shown = "the value" if option.name in SENSITIVE_SETTINGS else repr(raw)
        raise _usage_error(f"{origin}: {shown} is not {_expected(option)}") from None


def _expected(option: Option) -> str:
    """Describe the valid values of an option, for an error message."""
    if option.choices:
        return " or ".join(option.choices)
    if option.plain_type is Address:
        return "HOST:PORT (an IPv6 host goes in brackets, port 0 lets the system choose)"
    if option.plain_type is bool:
        return "true or false"
    if option.plain_type is str:
        return _EXPECTED_FORMATS.get(option.name, "a path")
    low, high = _bounds(option)
    if option.metavar == "DURATION":
        return f"a duration from {option.format_value(low)} to {option.format_value(high)}, such as 500ms or 10s"
    unit = " bytes (KiB, MiB and GiB may follow the number)" if option.metavar == "SIZE" else ""
    return f"a whole number from {low} to {high}{unit}"


def _bounds(option: Option) -> tuple[int, int]:
    info = msgspec.inspect.type_info(option.type)
    while isinstance(info, msgspec.inspect.Metadata):
        info = info.type
    assert isinstance(info, msgspec.inspect.IntType)
    assert info.ge is not None
    assert info.le is not None
    return info.ge, info.le


def _check_combinations(settings: Settings, origins: Mapping[str, str]) -> None:
    _check_clients(settings, origins)
    listening: dict[Address, str] = {}
    for name in ("http", "text", "peer"):
        address = getattr(settings, name)
        if address.port and address in listening:
            raise _usage_error(
                f"{_origin_or_flag(name, origins)}: {address} is what --{listening[address]} listens on already"
            )
        listening[address] = name
    _check_peers(settings, origins)
    _check_backend(settings, origins)
    if bool(settings.shards) != bool(settings.shard):
        raise _usage_error(
            "--shards and --shard belong together: pass the shards file and the name of this node's shard"
        )


def _check_clients(settings: Settings, origins: Mapping[str, str]) -> None:
    if bool(settings.tls_cert) != bool(settings.tls_key):
        raise _usage_error("--tls-cert and --tls-key belong together: give both")
    if settings.tls_ca and not settings.tls_cert:
        raise _usage_error(
            "--tls-ca requires client certificates, which needs --tls-cert and --tls-key"
        )
    if settings.authorize and not settings.tokens:
        raise _usage_error("--authorize needs --tokens: the tokens file authenticates clients")
    # A port that other machines can reach needs both TLS and tokens, unless ``--insecure`` is given.
    required = {"--tls-cert and --tls-key": settings.tls_cert, "--tokens": settings.tokens}
    missing = [flags for flags, value in required.items() if not value]
    for name, address in (("http", settings.http), ("text", settings.text)):
        if missing and not (address.is_loopback or settings.insecure):
            raise _usage_error(
                f"{_origin_or_flag(name, origins)}: {address} can be reached from other machines: give"
                f" {' and '.join(missing)}, or pass --insecure if the network is trusted"
            )


def _check_peers(settings: Settings, origins: Mapping[str, str]) -> None:
    files = (settings.peer_cert, settings.peer_key, settings.peer_ca)
    if any(files) and not all(files):
        raise _usage_error("--peer-cert, --peer-key and --peer-ca belong together: give all three")
    if not (settings.peer.is_loopback or all(files) or settings.insecure):
        raise _usage_error(
            f"{_origin_or_flag('peer', origins)}: {settings.peer} can be reached from other machines: give"
            " --peer-cert, --peer-key and --peer-ca, or pass --insecure if the network is trusted"
        )
    if settings.learner and (settings.initial_cluster or settings.join in {"", JOIN_WAIT}):
        raise _usage_error(
            f"{_origin_or_flag('learner', origins)} needs --join with the peer addresses of the cluster,"
            " and no --initial-cluster; with --join wait, omit it, because raftq cluster add or replace sets the role"
        )
    if settings.initial_cluster and settings.join == JOIN_WAIT:
        raise _usage_error(
            "--join wait cannot be combined with --initial-cluster: name nodes of the cluster"
        )
    for name, parse in (
        ("peer_advertise", advertised_address),
        ("http_advertise", advertised_address),
        ("text_advertise", advertised_address),
        ("join", join_addresses),
        ("initial_cluster", initial_members),
    ):
        text = getattr(settings, name)
        try:
            parse(text)
        except ValueError:
            raise _usage_error(
                f"{_origin_or_flag(name, origins)}: {text!r} is not {_EXPECTED_FORMATS[name]}"
            ) from None


def _check_backend(settings: Settings, origins: Mapping[str, str]) -> None:
    if settings.backend == "postgres" and not settings.postgres_dsn:
        raise _usage_error("--backend postgres needs --postgres-dsn: the database's address")
    if settings.postgres_dsn and settings.backend != "postgres":
        raise _usage_error(f"{_origin_or_flag('postgres_dsn', origins)} needs --backend postgres")
    if settings.backend != "raft" and (settings.initial_cluster or settings.join):
        raise _usage_error("--initial-cluster and --join need --backend raft")


def _origin_or_flag(name: str, origins: Mapping[str, str]) -> str:
    """Return what an error calls a setting: the place where the user set it, or its flag if it has the default."""
    return OPTIONS[name].flag if origins[name] == "default" else origins[name]


def _typo_warnings(environ: Mapping[str, str]) -> Iterator[str]:
    known = {option.variable for option in OPTIONS.values()} | _NON_SETTING_VARIABLES
    for name in sorted(environ):
        is_unknown = name.startswith("RAFTQ_") and name not in known
        if is_unknown and (suggestion := _suggestion(name, known)):
            yield f"{name} is not a setting{suggestion}"


def _suggestion(name: str, known: Iterable[str]) -> str:
    matches = get_close_matches(name, known, n=1, cutoff=_SIMILARITY)
    return f"; did you mean {matches[0]}?" if matches else ""


def _usage_error(message: str) -> StartError:
    return StartError(message, exit_code=EXIT_USAGE)
