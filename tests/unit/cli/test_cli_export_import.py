"""``raftq export`` and ``raftq import`` without a node: files, words, and which ports are asked."""

import asyncio
import json
import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from tests.support.client.raftq_command import cluster, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.backup import opened_for_writing
from raftq.client.backup import abandon_import, export, http_addresses, import_state
from raftq.errors import ConnectionLost, OutcomeUnknown, RaftqError, Unavailable
from raftq.transport.credentials import Credentials
from raftq.transport.http import HttpChannel
from raftq.transport.urls import parse_urls
from raftq.wire.export_file import ExportHeader, RecordCounts, Writer


def written(*parts: bytes) -> bytes:
    writer = Writer()
    header = ExportHeader(format=2, id="ab" * 16, made_at=1_900_000_000_000, cluster_id="5f0c7f4e")
    counts = RecordCounts(tasks=3, docs=1, keys=2)
    return b"".join(
        [writer.header(header), *map(writer.part, parts), writer.footer(counts, "d" * 32)]
    )


WHOLE = written(b"one", b"two")


def members(*addresses: str):
    (member,) = cluster().members
    found = [
        type(member)(
            **{name: getattr(member, name) for name in member.__struct_fields__}
            | {"id": f"n{n}", "http": http}
        )
        for n, http in enumerate(addresses, 1)
    ]
    return lambda: cluster(node="n2" if len(found) > 1 else "n1", members=found)


def nobody():
    raise AssertionError("nobody is asked")


def test_import_dry_run_checks_file_without_node(tmp_path):
    (tmp_path / "file").write_bytes(WHOLE)
    ran = invoke(RecordingClient(), "import", "--dry-run", str(tmp_path / "file"))
    assert ran.code == 0
    found = json.loads(ran.out)
    assert (found["id"], found["digest"], found["tasks"]) == ("ab" * 16, "d" * 32, 3)
    assert (found["made_at"], found["cluster_id"]) == ("2030-03-17T17:46:40.000Z", "5f0c7f4e")
    talk = invoke(RecordingClient(), "import", "--dry-run", "-o", "table", str(tmp_path / "file"))
    assert talk.out == ""
    assert talk.err == (
        "checked 3 tasks, 1 docs, 2 idempotency keys of the cluster 5f0c7f4e"
        f" as of 2030-03-17T17:46:40.000Z; digest {'d' * 32}\n"
    )


def test_import_reads_stdin(tmp_path):
    ran = invoke(RecordingClient(), "import", "--dry-run", "-", stdin=WHOLE)
    assert json.loads(ran.out)["docs"] == 1


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (WHOLE[:-1], "is truncated"),
        (b"", "the file is empty"),
        (b"hello", "not a raftq export file"),
        (WHOLE.replace(b"two", b"twx"), "damaged"),
    ],
)
@pytest.mark.parametrize("check", [(), ("--dry-run",)])
def test_import_rejects_incomplete_file_before_connecting(tmp_path, content, says, check):
    (tmp_path / "file").write_bytes(content)
    ran = invoke(RecordingClient(), "import", *check, str(tmp_path / "file"))
    assert ran.code == 1
    assert says in ran.err
    assert "code: bad_file (exit 1)" in ran.err


def test_import_names_missing_file(tmp_path):
    ran = invoke(RecordingClient(), "import", str(tmp_path / "none"))
    assert ran.code == 1
    assert f"{tmp_path / 'none'}: No such file or directory" in ran.err


@pytest.mark.parametrize("words", [(), ("file", "--abandon"), ("--abandon", "--dry-run")])
def test_import_requires_either_file_or_abandon(words):
    ran = invoke(RecordingClient(), "import", *words)
    assert ran.code == 2
    assert "Give a FILE, or --abandon alone." in ran.err


def test_import_abandon_requires_confirmation():
    ran = invoke(RecordingClient(), "import", "--abandon")
    assert ran.code == 2
    assert "pass --yes" in ran.err


def test_export_overwrites_file_only_with_force(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    ran = invoke(RecordingClient(), "export", str(tmp_path / "file"), "--url", "http://127.0.0.1:1")
    assert ran.code == 1
    assert "already exists; pass --force to replace it" in ran.err
    assert (tmp_path / "file").read_bytes() == b"old"


def test_opened_for_writing_keeps_old_file_on_failure(tmp_path):
    target = tmp_path / "file"
    target.write_bytes(b"old")

    def break_off() -> None:
        with opened_for_writing(str(target), force=True) as write:
            write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        break_off()
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert target.read_bytes() == b"old"


def test_opened_for_writing_replaces_file_with_owner_only_mode(tmp_path):
    target = tmp_path / "file"
    target.write_bytes(b"old")
    with opened_for_writing(str(target), force=True) as write:
        write(b"new")
        assert target.read_bytes() == b"old"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert target.read_bytes() == b"new"
    assert target.stat().st_mode & 0o777 == 0o600


def test_opened_for_writing_writes_to_device_directly():
    with opened_for_writing(os.devnull, force=False) as write:
        write(b"gone")
    assert not Path(os.devnull).is_file()


def test_export_opens_device_before_connecting():
    ran = invoke(RecordingClient(), "export", "/dev/full", "--url", "http://127.0.0.1:1")
    assert ran.code == 5  # nobody is there; the device itself opens


def test_export_and_import_report_unreachable_node(tmp_path):
    for words in (("export", str(tmp_path / "new")), ("import", str(tmp_path / "file"))):
        (tmp_path / "file").write_bytes(WHOLE)
        ran = invoke(RecordingClient(), *words, "--url", "http://127.0.0.1:1")
        assert ran.code == 5, ran.err
        assert "http://127.0.0.1:1" in ran.err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file"]


def test_http_addresses_come_from_url_or_members():
    assert [str(a) for a in http_addresses("https://a:1,https://b:2", nobody)] == [
        "https://a:1",
        "https://b:2",
    ]
    told = members("h1:7677", "h2:7677", "")
    assert [str(a) for a in http_addresses("raftq://a:1", told)] == [
        "http://h2:7677",
        "http://h1:7677",
    ]
    secured = http_addresses("raftqs://secret@a:1", told)
    assert str(secured[0]) == "https://h2:7677"


@pytest.mark.parametrize("told", ["0.0.0.0:7677", "[::]:7677"])
def test_http_addresses_use_url_host_for_wildcard_listener(told):
    (address,) = http_addresses("raftq://queue.example.org:7979", members(told))
    assert str(address) == "http://queue.example.org:7677"


def test_http_addresses_try_each_url_host_once_for_wildcard_listeners():
    addresses = http_addresses("raftq://a:1,b:1", members("0.0.0.0:7677", "0.0.0.0:7677"))
    assert [str(address) for address in addresses] == ["http://a:7677", "http://b:7677"]


def test_http_addresses_raises_without_advertised_port():
    with pytest.raises(Unavailable, match="pass one in the URL") as error:
        http_addresses("raftq://a:1", members(""))
    assert isinstance(error.value, RaftqError)


def test_opened_for_writing_propagates_error_for_device():
    with (
        pytest.raises(FileNotFoundError, match="other"),
        opened_for_writing("/dev/null", force=False),
    ):
        raise FileNotFoundError("other")


@pytest.mark.parametrize("flag", ["--paused", "--replace"])
def test_import_abandon_rejects_other_flags(flag):
    ran = invoke(RecordingClient(), "import", "--abandon", flag)
    assert (ran.code, "--abandon alone" in ran.err) == (2, True)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_export_does_not_fail_over_after_partial_header(
    monkeypatch,
):
    async def download(channel, _path):
        if channel.name == "http://a:1":
            yield WHOLE[:4]
            raise ConnectionLost("the connection ended", maybe_applied=True)
        yield WHOLE

    monkeypatch.setattr(HttpChannel, "download", download)
    monkeypatch.setattr(HttpChannel, "probe", AsyncMock(return_value=200))
    with pytest.raises(ConnectionLost):
        await export(parse_urls("http://a:1,b:1"), Credentials(), bytearray().extend)


@pytest.mark.asyncio
async def test_import_without_response_has_unknown_outcome():
    async def hang_up(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.close()

    async def chunks():
        yield WHOLE

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        node = parse_urls(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"), Credentials()
        for request in (import_state(*node, chunks()), abandon_import(*node)):
            with pytest.raises(OutcomeUnknown):
                await request
