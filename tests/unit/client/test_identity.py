"""A client's name tells its host, its process and the release of its program, and fits everywhere."""

import os
import re

import pytest

from raftq.client.calls import default_claimant
from raftq.wire.worker_names import host_of, place_of, release_of


@pytest.mark.parametrize("host", ["vm-1", "a-very-long-name-of-a-machine.of.an.example.org" * 2])
@pytest.mark.parametrize("release", ["", "2.4.1", "feature/odd name"])
def test_host_of_and_release_of_parse_generated_worker_name(
    monkeypatch: pytest.MonkeyPatch, host: str, release: str
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    monkeypatch.setenv("RAFTQ_RELEASE", release)
    name = default_claimant()
    assert len(name) <= 64
    assert host.startswith(host_of(name)) == bool(host_of(name))
    assert release_of(name) == re.sub("[/ ]", "-", release)
    assert place_of(name).startswith(f"process {os.getpid()} on {host_of(name)}")
    assert place_of(name).endswith(release_of(name))


def test_host_of_and_release_of_handle_other_names() -> None:
    assert (host_of("ada@vm-1"), release_of("ada@vm-1")) == ("vm-1", "")
    assert place_of("ada@vm-1") == "ada@vm-1"
    assert (host_of("my worker"), release_of("")) == ("", "")
