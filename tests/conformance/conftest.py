"""The suites of what a node serves run over each store that it can have."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.in_process.node import ELSEWHERE, MEMORY, POSTGRES, QUICK, STORES, stored_in
from tests.support.samples import bounded

# Docs, and the dialects whose own clients run unchanged: over whatever a node can be.
OVER_EACH_STORE = {
    "taskq_http",
    "entroq",
    "text/test_text_taskq.py",
    "http/test_http_docs.py",
    "http/test_http_failure.py",
}
OVER_TWO_STORES = {"http", "sqs", "text"}
# These run once more with all queues in another shard than the node that is asked. The suites of the client and the
# worker have a deployment for that. Those that start processes, and the fuzzer, do it only in a long run.
ALSO_ELSEWHERE = {
    "entroq",
    "http",
    "sqs/test_sqs_boto3.py",
    "taskq_http",
    "text",
}
# These look at what each shard has for itself, by design: see "Limitations" in docs/shards.md.
_FILES = "an export has a section for each shard, and an import takes one: see test_shard_backups"
_METRICS = "metrics are those of the shard that is asked"
_INDEX = "each shard has its own log index"
OF_ONE_SHARD = {
    "test_backup_is_complete_and_importable": _FILES,
    "test_import_replace_deletes_nothing_until_file_is_verified": _FILES,
    "test_import_accepts_same_idempotency_key_of_two_tokens": _FILES,
    "test_import_accepts_spent_rate_tokens_of_group": _FILES,
    "test_backup_disconnects_stalled_reader": _FILES,
    "test_import_is_rejected_by_stopping_node": _FILES,
    "test_import_that_is_interrupted_has_an_unknown_outcome": _FILES,
    "test_import_stops_at_full_store_and_resumes_with_space": _FILES,
    "test_backup_over_export_limit_is_rejected": _FILES,
    "test_backup_ends_on_disconnect": _FILES,
    "test_import_restores_a_tenants_schedule_and_plan": _FILES,
    "test_internal_error_is_500_logged_once_without_details": _METRICS,
    "test_metrics_show_node_usage": _METRICS,
    "test_metrics_omit_a_state_that_is_not_restored": _METRICS,
    "test_metrics_show_large_queue_among_many_small": _METRICS,
    "test_every_response_names_node_and_log_index": _INDEX,
    "test_call_supports_every_query": _INDEX,
    "test_probes_report_non_serving_node_live_but_not_ready": "a node is ready if its own shard is",
}
# What is refused before a store is asked, and how a dialect names permissions.
OVER_MEMORY = {
    "entroq/test_entroq_over_grpc.py",
    "entroq/test_entroq_permissions.py",
    "entroq/test_entroq_wire.py",
    "http/test_http_fuzz.py",
    "http/test_http_openapi.py",
    "http/test_http_errors.py",
    "sqs/test_sqs_amazon.py",
    "sqs/test_sqs_wire.py",
}
# These say which log index an answer has, what only nodes with a log tell, what is so at once where
# nothing is awaited, or what no store is asked for.
OF_MEMORY = {
    "test_call_rejects_invalid_document_with_code_and_field",
    "test_modify_dry_run_predicts_and_writes_nothing",
    "test_invalid_line_gets_one_line_error",
    "test_removed_token_loses_permissions_and_waits",
    "test_metrics_show_node_usage",
    "test_call_claim_with_wait_times_out_empty",
    "test_call_with_idempotency_key_replays_response",
    "test_unknown_method_or_path_is_plain_text_404",
    "test_changed_permissions_apply_to_waits_and_open_connections",
    "test_every_response_names_node_and_log_index",
    "test_documented_exchange_matches_node",
    "test_call_supports_every_query",
    "test_verify_compares_states",
    "test_example_of_manual_runs_with_only_its_own_variables",
    "test_the_examples_do_what_is_said_of_them_one_after_the_other",
    "test_modify_rejects_parts_unsupported_by_protocol",
}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if any("store" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize")):
        return  # it names its stores itself
    path = metafunc.definition.path
    folder = path.parent.name
    file = f"{folder}/{path.name}"
    name = metafunc.function.__name__
    stores: list[str] = [MEMORY]
    if name not in OF_MEMORY and file not in OVER_MEMORY:
        if {folder, file} & OVER_EACH_STORE:
            stores = [*bounded(QUICK, STORES)]
        elif folder in OVER_TWO_STORES:
            stores = [*QUICK]
    if {folder, file} & ALSO_ELSEWHERE:
        if name not in OF_ONE_SHARD:
            stores += bounded([], [ELSEWHERE]) if file == "http/test_http_fuzz.py" else [ELSEWHERE]
        # A protocol does not know its store. In CI, the suites of the backend and the client run on PostgreSQL.
        cases = [
            pytest.param(it, marks=pytest.mark.weekly if it == POSTGRES else ()) for it in stores
        ]
        metafunc.parametrize("store", cases, indirect=True)


# A fixture that only ``fixturenames`` has is dropped again, by pytest 8 and later.
@pytest.fixture(autouse=True)
def store(request: pytest.FixtureRequest) -> Iterator[str]:
    name = getattr(request, "param", MEMORY)
    # A database on a busy machine is not one that has failed.
    patient = patch("raftq_cluster.backends.postgres.backend.REQUEST_TIMEOUT_S", ANSWER_S)
    with patient, stored_in(name):
        yield name
