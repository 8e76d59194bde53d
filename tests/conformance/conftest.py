"""The suites of what a node serves run over each store that it can have."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.in_process.node import ELSEWHERE, MEMORY, QUICK, STORES, stored_in
from tests.support.samples import bounded

# Docs, and the dialects whose own clients run unchanged: over whatever a node can be.
OVER_EACH_STORE = {
    "taskq_http",
    "entroq",
    "text/test_text_taskq.py",
    "http/test_http_docs.py",
    "http/test_http_failure.py",
}
OVER_TWO_STORES = {"http", "text"}
# These run once more with all queues in another shard than the node that is asked. The suites of the client and the
# worker have a deployment for that. Those that start processes, and the fuzzer, do it only in a long run.
ALSO_ELSEWHERE = {"entroq", "http", "taskq_http", "text", "test_a_token_gets_what_the_rule_says"}
# These look at what each shard has for itself, by design: see "What is different" in docs/shards.md.
_FILES = "export and import are those of the shard that is asked"
_METRICS = "metrics are those of the shard that is asked"
_INDEX = "each shard has its own log index"
OF_ONE_SHARD = {
    "test_a_backup_is_a_whole_file_that_another_node_takes_in": _FILES,
    "test_a_backup_with_the_same_idempotency_key_of_two_tokens_is_taken_in": _FILES,
    "test_a_backup_with_the_used_rate_tokens_of_a_group_is_taken_in": _FILES,
    "test_a_reader_that_stands_still_is_hung_up_on": _FILES,
    "test_a_stopping_node_takes_in_no_more": _FILES,
    "test_a_store_that_is_full_takes_no_more_and_goes_on_with_more_room": _FILES,
    "test_more_exports_than_a_node_bears_are_refused": _FILES,
    "test_whoever_hangs_up_ends_its_backup": _FILES,
    "test_a_fault_of_the_node_is_500_logged_once_and_told_without_its_details": _METRICS,
    "test_a_scrape_shows_how_full_the_node_is": _METRICS,
    "test_many_small_queues_hide_no_large_one_from_a_scrape": _METRICS,
    "test_every_answer_names_the_node_and_the_log_index_it_reflects": _INDEX,
    "test_every_query_answers": _INDEX,
    "test_a_node_that_cannot_serve_is_live_and_not_ready": "a node is ready if its own shard is",
}
# What is refused before a store is asked, and how a dialect names rights.
OVER_MEMORY = {
    "entroq/test_entroq_over_grpc.py",
    "entroq/test_entroq_rights.py",
    "entroq/test_entroq_wire.py",
    "http/test_http_fuzz.py",
    "http/test_http_openapi.py",
    "http/test_http_refusals.py",
}
# These say which log index an answer has, what only nodes with a log tell, what is so at once where nothing is awaited, or
# what no store is asked for.
OF_MEMORY = {
    "test_a_bad_document_fails_with_its_code_and_field",
    "test_a_dry_run_tells_what_would_happen_and_writes_nothing",
    "test_a_line_that_means_nothing_is_refused_in_one_line",
    "test_a_removed_token_loses_its_rights_and_its_waits",
    "test_a_scrape_shows_how_full_the_node_is",
    "test_a_waiting_claim_ends_empty",
    "test_an_idempotency_key_gives_the_same_answer_again",
    "test_another_method_or_address_is_404_in_plain_text",
    "test_changed_rights_count_for_waits_and_open_connections",
    "test_every_answer_names_the_node_and_the_log_index_it_reflects",
    "test_every_exchange_that_is_shown_happens_so",
    "test_every_query_answers",
    "test_states_are_compared",
    "test_the_examples_do_what_is_said_of_them_one_after_the_other",
    "test_what_a_protocol_does_not_allow_is_refused",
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
    if {folder, name} & ALSO_ELSEWHERE:
        stores += bounded([], [ELSEWHERE]) if file == "http/test_http_fuzz.py" else [ELSEWHERE]
        metafunc.parametrize("store", stores, indirect=True)


# A fixture that only ``fixturenames`` has is dropped again, by pytest 8 and later.
@pytest.fixture(autouse=True)
def store(request: pytest.FixtureRequest) -> Iterator[str]:
    name = getattr(request, "param", MEMORY)
    if name == ELSEWHERE and (why := OF_ONE_SHARD.get(request.function.__name__)):
        pytest.skip(why)
    # A database on a busy machine is not one that has failed.
    patient = patch("raftq_cluster.backends.postgres.backend.REQUEST_TIMEOUT_S", ANSWER_S)
    with patient, stored_in(name):
        yield name
