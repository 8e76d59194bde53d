"""Divide the tests between ``scripts/test``, which needs only Python and a few minutes, and the rest of ``.ci/run``.

The variable ``RAFTQ_TEST_TIER`` selects ``quick`` or ``rest``; without it, every test runs. One function decides both
tiers, so each test is in exactly one of them. ``scripts/check`` sets it to ``check``, which selects the fast tests of
both tiers that need only Python.
"""

from typing import Final

# The quick tier has the fast tests in these folders: the unit tests of the queue itself, and the conformance suites.
QUICK_FOLDERS: Final = (
    "tests/unit/backends/",
    "tests/unit/client/",
    "tests/unit/codec/",
    "tests/unit/core/",
    "tests/unit/model/",
    "tests/unit/safe_text/",
    "tests/unit/servers/http/",
    "tests/unit/servers/text/",
    "tests/unit/system/",
    "tests/unit/transport/",
    "tests/unit/wire/",
    "tests/unit/worker/",
    "tests/conformance/backend/",
    "tests/conformance/http/",
    "tests/conformance/jobs/",
    "tests/conformance/text/",
    "tests/conformance/worker/",
    "tests/conformance/workflows/",
)
CHECK_FOLDERS: Final = ("tests/unit/", *QUICK_FOLDERS)
# Neither has the tests that need the packages of the dependency group "test", or programs such as openssl.
EXCLUDED: Final = (
    "tests/unit/adapters/",
    "tests/unit/cli/test_cli_schema_of_values.py",
    "tests/unit/config/test_passwords_in_settings.py",
    "tests/unit/backends/raft/transport/test_transport_authentication.py",
    "tests/unit/backends/raft/transport/test_transport_network.py",
    "tests/unit/backends/raft/transport/test_transport_shards.py",
    "tests/conformance/http/test_http_fuzz.py",
    "tests/conformance/http/test_http_openapi.py",
    "tests/conformance/jobs/test_action_table.py",
)
# A test with one of these in its id runs on PostgreSQL, or through another shard.
EXCLUDED_WORDS: Final = ("postgres", "elsewhere")
# The slow tests of the quick tier, which prove the product as a whole.
PROOFS: Final = (
    "tests/swarm/test_frozen_formats.py::test_golden_logs_yield_the_same_outcomes_and_states",
    "tests/simulation/test_seeds.py::test_simulate_finds_no_violation",
    "tests/workflows/test_random_workflows.py::test_random_workflow_equals_plain_asyncio_and_undoes_its_steps",
    "tests/integration/cluster/test_cluster_jobs.py::test_fan_in_completes_once_across_leader_kills",
)


def is_in(tier: str, test_id: str, *, is_slow: bool) -> bool:
    """Return whether a test, such as ``tests/unit/test_a.py::test_b[case]``, is in a tier."""
    if tier == "rest":
        return not is_in("quick", test_id, is_slow=is_slow)
    if tier == "quick" and test_id.partition("[")[0] in PROOFS:
        return True
    is_excluded = test_id.startswith(EXCLUDED) or any(word in test_id for word in EXCLUDED_WORDS)
    folders = QUICK_FOLDERS if tier == "quick" else CHECK_FOLDERS
    return test_id.startswith(folders) and not (is_slow or is_excluded)


def must_collect(tier: str, path: str) -> bool:
    """Return whether a tier may have tests in a file, or in a folder whose path ends with a slash."""
    if tier == "rest":
        return True
    targets = (*QUICK_FOLDERS, *PROOFS) if tier == "quick" else CHECK_FOLDERS
    return any(each.startswith(path) for each in targets) or is_in(tier, path, is_slow=False)
