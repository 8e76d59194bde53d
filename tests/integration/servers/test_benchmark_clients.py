"""The benchmarks write their requests by hand, so a change to a protocol can break them without a type error."""

import json
import subprocess
import sys

import pytest

from bench_table.running import FOLDER
from local_cluster import LocalCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("protocol", ["http", "text"])
def test_benchmark_client_completes_cycles(protocol, tmp_path):
    program = [sys.executable, FOLDER / f"{protocol}_client.py", "--connections=2", "--seconds=0.1"]
    with LocalCluster(tmp_path / "data", 1) as cluster:
        output = subprocess.check_output([*program, *cluster.addresses(protocol)], timeout=60)
    (figure,) = json.loads(output)
    assert figure["value"] > 0
