"""Settings of a node: precedence, origins, and one sentence for every mistake."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.safe_text.passwords import without_password
from raftq_cluster.config import EXIT_USAGE, StartError
from raftq_cluster.config.files import signature_of
from raftq_cluster.config.loader import MAX_FILE_BYTES, Loaded, load
from raftq_cluster.config.settings import OPTIONS, OPTIONS_BY_PUBLIC_NAME, Address, Settings


def loaded(directory: Path, *, env=None, config=None, **flags) -> Loaded:
    return load(flags, env or {}, config=config, directory=directory)


def refusal(directory: Path, *, env=None, config=None, **flags) -> str:
    with pytest.raises(StartError) as caught:
        loaded(directory, env=env, config=config, **flags)
    assert caught.value.exit_code == EXIT_USAGE
    assert "\n" not in caught.value.sentence
    return caught.value.sentence


def test_load_uses_defaults_without_input(tmp_path):
    result = loaded(tmp_path)
    assert result.settings == Settings()
    assert set(result.origins.values()) == {"default"}
    assert result.settings.http == Address("127.0.0.1", 7677)
    assert result.settings.text == Address("127.0.0.1", 7979)


def test_load_prefers_flag_then_environment_then_file(tmp_path):
    file = tmp_path / "raftq.toml"
    file.write_text('data-dir = "a"\nnode-id = "a"\nbackend = "memory"\n')
    env = {"RAFTQ_DATA_DIR": "b", "RAFTQ_NODE_ID": "b"}
    result = loaded(tmp_path, env=env, data_dir="c")
    settings = result.settings
    assert (settings.data_dir, settings.node_id, settings.backend) == ("c", "b", "memory")
    assert result.origins["data_dir"] == "--data-dir"
    assert result.origins["node_id"] == "RAFTQ_NODE_ID"
    assert result.origins["backend"] == f"{file}, backend"
    assert result.origins["http"] == "default"


def test_load_ignores_absent_flag(tmp_path):
    assert loaded(tmp_path, env={"RAFTQ_DATA_DIR": "b"}, data_dir=None).settings.data_dir == "b"


def test_load_treats_empty_variable_as_unset(tmp_path):
    assert loaded(tmp_path, env={"RAFTQ_HTTP": ""}).settings.http.port == 7677


def test_load_prefers_named_file_to_default_file(tmp_path):
    (tmp_path / "raftq.toml").write_text('node-id = "here"\n')
    other = tmp_path / "other.toml"
    other.write_text('node-id = "there"\n')
    assert loaded(tmp_path, config=str(other)).settings.node_id == "there"
    assert loaded(tmp_path, env={"RAFTQ_CONFIG": str(other)}).settings.node_id == "there"


@pytest.mark.parametrize("option", OPTIONS.values(), ids=lambda option: option.name)
def test_load_accepts_every_setting_as_flag_variable_and_key(tmp_path, option):
    samples = {"http": "[::1]:9", "text": "localhost:9", "backend": "memory", "insecure": "true"}
    samples |= {"ack_terminator": "space", "sqs_origin": "https://h:8"}
    samples |= {"log_level": "debug", "log_format": "json", "node_id": "n9", "data_dir": "d"}
    samples |= {"peer": "[::1]:8", "peer_advertise": "h:1", "join": "h:1,h:2", "learner": "true"}
    samples |= {"http_advertise": "h:2", "text_advertise": "h:3"}
    samples |= {"initial_cluster": "a=h:1,b=h:2", "drain_ms": "30s", "max_clock_skew_ms": "30"}
    samples |= {"postgres_dsn": "postgresql://h/d", "postgres_schema": "s", "postgres_poll": "true"}
    together = (("peer_cert", "peer_key", "peer_ca"), ("tls_cert", "tls_key", "tls_ca"))
    samples |= {name: "f" for names in together for name in names} | {
        "tokens": "f",
        "authorize": "opa:http://h:8181",
        "cluster_secret_file": "f",
        "shards": "f",
        "shard": "main",
    }
    raw = samples.get(option.name, "2048")
    toml = raw if raw.isdigit() or raw == "true" else f'"{raw}"'
    others = {
        n: "f" for names in together if option.name in names for n in names if n != option.name
    }
    if option.name == "postgres_dsn":
        others = {"backend": "postgres"}
    if option.name in ("shards", "shard"):
        others = dict.fromkeys({"shards", "shard"} - {option.name}, "f")
    if option.name == "authorize":
        others = {"tokens": "f"}
    if option.name == "learner":
        others = {"join": "h:1"}
    (tmp_path / "raftq.toml").write_text(f"{option.key} = {toml}\n")
    from_file = loaded(tmp_path, **others)
    from_variable = loaded(tmp_path / "empty", env={option.variable: raw}, **others)
    from_flag = loaded(tmp_path / "empty", **{option.public_name: raw}, **others)
    assert from_file.settings == from_variable.settings == from_flag.settings != Settings()
    assert from_flag.origins[option.name] == option.flag


@pytest.mark.parametrize("option", OPTIONS.values(), ids=lambda option: option.name)
def test_every_option_has_help(option):
    assert option.help


@pytest.mark.parametrize(
    ("text", "bytes_"), [("2048", 2048), ("8KiB", 8192), ("3MiB", 3 << 20), ("2GiB", 2 << 30)]
)
def test_load_accepts_binary_size_suffix(tmp_path, text, bytes_):
    assert loaded(tmp_path, max_stored_bytes=text).settings.max_stored_bytes == bytes_


@pytest.mark.parametrize(
    ("name", "raw", "expected"),
    [
        ("http", "7677", "HOST:PORT"),
        ("http", ":7677", "HOST:PORT"),
        ("http", "127.0.0.1:65536", "HOST:PORT"),
        ("http", "127.0.0.1:-1", "HOST:PORT"),
        ("http", "127.0.0.1:²", "HOST:PORT"),
        ("text", "::1:7979", "HOST:PORT"),
        ("backend", "mysql", "raft or memory or postgres"),
        ("log_level", "loud", "debug or info or warning or error"),
        ("node_id", "a b", "a name"),
        ("data_dir", "", "a path"),
        ("max_connections", "0", "a whole number from 1 to 1000000"),
        ("max_connections", "many", "a whole number"),
        ("max_connections", "9" * 5000, "a whole number"),
        ("max_body_bytes", "5XiB", "a whole number"),
        ("max_value_bytes", "1023", "a whole number from 1024"),
        ("drain", "soon", "a duration from 0s to 600s"),
        ("insecure", "maybe", "true or false"),
    ],
)
def test_load_rejects_bad_value_naming_flag_and_format(tmp_path, name, raw, expected):
    sentence = refusal(tmp_path, **{name: raw})
    assert sentence.startswith(f"{OPTIONS_BY_PUBLIC_NAME[name].flag}: ")
    assert expected in sentence


def test_load_rejects_bad_variable_by_name(tmp_path):
    assert refusal(tmp_path, env={"RAFTQ_TEXT": "x"}).startswith("RAFTQ_TEXT: 'x' is not HOST:PORT")


@pytest.mark.parametrize(
    "line", ["max-connections = '9'", "data-dir = 3", "http = 7677", "text = {}"]
)
def test_load_rejects_wrong_type_naming_file_and_key(tmp_path, line):
    (tmp_path / "raftq.toml").write_text(line)
    assert f"raftq.toml, {line.split()[0]}: " in refusal(tmp_path)


def test_load_suggests_nearest_for_unknown_key(tmp_path):
    (tmp_path / "raftq.toml").write_text("data-dri = 'x'")
    assert refusal(tmp_path).endswith("unknown key data-dri; did you mean data-dir?")


def test_load_suggests_nothing_for_dissimilar_key(tmp_path):
    (tmp_path / "raftq.toml").write_text("zzz = 1")
    assert refusal(tmp_path).endswith("has the unknown key zzz")


@pytest.mark.parametrize("content", [b"= 1", b"\xff\xfe", b"data-dir = 'a'\ndata-dir = 'b'"])
def test_load_rejects_invalid_toml(tmp_path, content):
    (tmp_path / "raftq.toml").write_bytes(content)
    assert re.search("raftq.toml is not (TOML|UTF-8 text): ", refusal(tmp_path))


def test_load_skips_byte_order_mark(tmp_path):
    (tmp_path / "raftq.toml").write_bytes(b'\xef\xbb\xbfnode-id = "n3"\r\n')
    assert loaded(tmp_path).settings.node_id == "n3"


def test_load_rejects_oversized_file(tmp_path):
    (tmp_path / "raftq.toml").write_bytes(b"#" * (MAX_FILE_BYTES + 1))
    assert "is larger than" in refusal(tmp_path)


def test_load_reports_missing_file_with_its_origin(tmp_path):
    missing = str(tmp_path / "none.toml")
    assert refusal(tmp_path, config=missing).startswith("--config: ")
    assert refusal(tmp_path, env={"RAFTQ_CONFIG": missing}).startswith("RAFTQ_CONFIG: ")


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "192.0.2.1", "example.org"])
def test_load_rejects_non_loopback_address_unless_insecure(tmp_path, host):
    address = f"{host}:7677"
    assert refusal(tmp_path, http=address).startswith(f"--http: {address} can be reached")
    assert loaded(tmp_path, http=address, insecure=True).settings.http.port == 7677


@pytest.mark.parametrize("port", ["http", "text"])
@pytest.mark.parametrize(
    ("given", "lacking"),
    [
        ({}, "--tls-cert and --tls-key and --tokens"),
        ({"tls_cert": "c", "tls_key": "k"}, "--tokens"),
        ({"tls_cert": "c", "tls_key": "k", "tls_ca": "a"}, "--tokens"),
        ({"tokens": "t"}, "--tls-cert and --tls-key"),
    ],
)
def test_load_requires_tls_and_tokens_for_non_loopback_address(tmp_path, port, given, lacking):
    address = {port: "192.0.2.1:1"}
    assert f"give {lacking}, or pass --insecure" in refusal(tmp_path, **address, **given)
    both = {"tls_cert": "c", "tls_key": "k", "tokens": "t"}
    assert loaded(tmp_path, **address, **both).settings.tokens == "t"


@pytest.mark.parametrize(
    "given", [{"tls_cert": "c"}, {"tls_key": "k"}, {"tls_ca": "a"}, {"tls_ca": "a", "tls_key": "k"}]
)
def test_load_requires_tls_files_together(tmp_path, given):
    assert "--tls-cert and --tls-key" in refusal(tmp_path, **given)


@pytest.mark.parametrize("name", ["RAFTQ_TOKEN", "RAFTQ_CA", "RAFTQ_TOKEN_FILE"])
def test_load_does_not_warn_about_client_variables(tmp_path, name):
    assert loaded(tmp_path, env={name: "x"}).warnings == ()


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "[::1]", "localhost"])
def test_load_accepts_loopback_without_insecure(tmp_path, host):
    assert loaded(tmp_path, http=f"{host}:1").settings.http.is_loopback


def test_load_rejects_open_address_naming_file_and_key(tmp_path):
    (tmp_path / "raftq.toml").write_text("text = '0.0.0.0:1'")
    assert "raftq.toml, text: 0.0.0.0:1 can be reached" in refusal(tmp_path)


def test_load_rejects_same_port_for_both_protocols(tmp_path):
    assert "--text" in refusal(tmp_path, http="127.0.0.1:9", text="127.0.0.1:9")
    assert loaded(tmp_path, http="127.0.0.1:0", text="127.0.0.1:0").settings.text.port == 0


def test_load_warns_about_misspelt_but_not_foreign_variables(tmp_path):
    env = {"RAFTQ_DATADIR": "x", "RAFTQ_PORT_7677_TCP_ADDR": "10.0.0.1", "RAFTQ_URL": "raftq://h:1"}
    assert loaded(tmp_path, env=env).warnings == (
        "RAFTQ_DATADIR is not a setting; did you mean RAFTQ_DATA_DIR?",
    )


def test_address_parse_round_trips():
    for text in ("127.0.0.1:1", "[::1]:0", "localhost:65535"):
        assert str(Address.parse(text)) == text


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"peer": "0.0.0.0:7678"}, "--peer-cert, --peer-key and --peer-ca"),
        ({"peer_cert": "c"}, "give all three"),
        ({"join": "wait", "initial_cluster": "a=h:1"}, "name nodes of the cluster"),
        ({"authorize": "opa:http://h:8181"}, "needs --tokens"),
        ({"authorize": "http://h:8181", "tokens": "f"}, "is not opa: and a URL"),
        ({"backend": "postgres"}, "needs --postgres-dsn"),
        ({"shard": "mail"}, "--shards and --shard belong together"),
        ({"postgres_dsn": "postgresql://h/d"}, "needs --backend postgres"),
        ({"postgres_schema": "a;b"}, "is not a name of at most 50 lowercase letters"),
        ({"learner": "true"}, "--learner needs --join with the peer addresses"),
        ({"learner": "true", "join": "wait"}, "--learner needs --join with the peer addresses"),
        ({"learner": "true", "join": "a:1", "initial_cluster": "a=a:1"}, "no --initial-cluster"),
        ({"join": "nowhere"}, "--join: 'nowhere' is not HOST:PORT"),
        ({"initial_cluster": "a=h:1,a=h:2"}, "with each id and address once"),
        ({"initial_cluster": "a=h:1,b=h:1"}, "with each id and address once"),
        ({"initial_cluster": "h:1"}, "--initial-cluster"),
        ({"peer_advertise": "h"}, "--peer-advertise"),
        ({"http_advertise": "h:1,h:2"}, "--http-advertise: 'h:1,h:2' is not HOST:PORT"),
        ({"text_advertise": "h:0"}, "--text-advertise: 'h:0' is not HOST:PORT"),
        ({"join": "h:1", "backend": "memory"}, "--backend raft"),
        ({"peer": "127.0.0.1:7979"}, "is what --text listens on already"),
    ],
)
def test_load_rejects_invalid_cluster_settings_in_one_sentence(tmp_path, given, said):
    with pytest.raises(StartError) as refused:
        loaded(tmp_path, **given)
    assert said in refused.value.sentence


@pytest.mark.parametrize(
    ("key", "shape"),
    [("initial-cluster", "ID=HOST:PORT"), ("join", "HOST:PORT"), ("peer-advertise", "HOST:PORT")],
)
def test_load_explains_address_format_for_toml_list(tmp_path, key, shape):
    (tmp_path / "raftq.toml").write_text(f'{key} = ["n1=h:1", "n2=h:2"]')
    assert f"is not {shape}" in refusal(tmp_path)


@pytest.mark.parametrize(
    ("listening", "peer", "reached"),
    [
        ("0.0.0.0:7677", "n1:7678", "n1:7677"),
        ("[::]:7677", "[fd00::1]:7678", "[fd00::1]:7677"),
        ("0.0.0.0:7677", "", "0.0.0.0:7677"),
        ("10.0.0.1:7677", "n1:7678", "10.0.0.1:7677"),
    ],
)
def test_address_advertised_uses_peer_host_for_wildcard(listening, peer, reached):
    assert str(Address.parse(listening).advertised(peer)) == reached


@pytest.mark.parametrize(
    ("dsn", "shown"),
    [
        ("postgresql://u:s3cret@h:5432/d", "postgresql://u:***@h:5432/d"),
        ("postgresql://u@h/d?password=s3cret&x=1", "postgresql://u@h/d?password=***&x=1"),
        ("host=h password='s3 cret' user=u", "host=h password=*** user=u"),
        ("host=h password = s3cret user=u", "host=h password = *** user=u"),
        (r"password='s3\' cret' user=u", "password=*** user=u"),
        (r"password=s3\ cret user=u", "password=*** user=u"),
        ("postgresql://u@h/d", "postgresql://u@h/d"),
        ("postgresql://u:Xy9password=1@h/d", "postgresql://u:***@h/d"),
        ("host=h;password=s3cret", "host=h;password=***"),
        ('"password=s3cret host=h"', '"password=*** host=h"'),
        ("host=h oauth_client_secret=s3cret", "host=h oauth_client_secret=***"),
        ("postgresql://h?scram_client_key=s3cret", "postgresql://h?scram_client_key=***"),
        ("host=h sslpassword=s3cret", "host=h sslpassword=***"),
        ("host='h'password=s3cret", "host='h'password=***"),
        ("postgresql://h:5432/d?password=s3@cret", "postgresql://h:5432/d?password=***"),
        ("host=h password=s3&cret", "host=h password=***"),
        ("postgresql://u:s3:cr@et@h:5432/d", "postgresql://u:***@h:5432/d"),
        ("postgresql://u:s3/cr?e#t@h/d", "postgresql://u:***@h/d"),
        ("postgresql://h:5432/d?sslpassword=s3cret", "postgresql://h:5432/d?sslpassword=***"),
    ],
)
def test_without_password_masks_dsn(dsn, shown):
    assert without_password(dsn) == shown


@pytest.mark.parametrize("field", ["st_uid", "st_gid"])
def test_signature_of_changes_with_file_owner(field):
    path = Mock()
    before = signature_of(path)
    setattr(path.stat(), field, 1_000)
    assert signature_of(path) != before


@pytest.mark.parametrize(
    ("name", "raw"),
    [
        ("node_id", "n1"),
        ("postgres_schema", "raftq"),
        ("authorize", "opa:http://localhost:8181"),
        ("sqs_origin", "https://queues.example"),
    ],
)
def test_load_rejects_value_with_final_newline(tmp_path, name, raw):
    sentence = refusal(tmp_path, **{name: f"{raw}\n"})
    assert sentence.startswith(f"{OPTIONS_BY_PUBLIC_NAME[name].flag}: ")
