"""The node's ``MAX_`` constants, by what keeps one team from using up each at the expense of the others.

``test_every_shared_limit_is_listed`` fails for a constant that is in none of these tables.
"""

import re
from pathlib import Path
from typing import Final

import raftq_cluster

# Limits that all teams share -> the test that shows a team's share.
WITH_SHARE: Final = {
    "auth.issuer.MAX_EXCHANGES": "test_sign_in_queue_is_bounded_for_each_address",
    "auth.issuer.MAX_SIGN_INS": "test_sign_in_queue_is_bounded_for_each_address",
    "auth.issuer.MAX_SIGN_INS_PER_ADDRESS": "test_sign_in_queue_is_bounded_for_each_address",
    "auth.signed_tokens.MAX_TOKENS": "test_signed_token_cache_keeps_token_beside_account_with_many",
    "backends.values.turns.MAX_LANE_BYTES": "test_flood_of_large_values_loads_few_before_that_of_another_prefix",
    "backends.uploads.MAX_WAITING_BYTES": "test_submit_gives_each_tenant_turns_and_share",
    "core.tables.docs.MAX_EMPTY_SETS": "test_quotas_keep_other_client_working_beside_greedy_one",
    "core.tables.idempotency.MAX_KEY_BYTES": "test_quotas_keep_other_client_working_beside_greedy_one",
    "service.quotas.tenants.MAX_UNAUTHENTICATED_BYTES": "test_quotas_keep_other_client_working_beside_greedy_one",
    "service.quotas.tenants.MAX_SLOW_READS": "test_quotas_keep_other_client_working_beside_greedy_one",
    "service.quotas.slow_requests.MAX_IN_PROGRESS": "test_quotas_keep_other_client_working_beside_greedy_one",
    "service.quotas.slow_requests.MAX_THREADS": "test_quotas_keep_other_client_working_beside_greedy_one",
    "service.events.reader_scheduler.MAX_CPU_FRACTION": "test_quotas_keep_other_client_working_beside_greedy_one",
    "core.tables.pauses.MAX_PAUSES": "test_pauses_and_snoozes_have_share_for_each_prefix",
    "core.tables.pauses.MAX_PREFIX_PAUSES": "test_pauses_and_snoozes_have_share_for_each_prefix",
    "core.tables.rate_tokens.MAX_KEPT": "test_rate_state_of_large_prefix_is_dropped_first",
    "core.tables.settings.MAX_PATTERNS": "test_settings_have_share_and_reserve",
    "history.deletions.MAX_DELETION_BYTES": "test_delete_has_share_of_small_part_of_store",
    "history.keeper.MAX_MEMORY_BYTES": "test_write_evicts_records_of_largest_prefix",
    "history.recorder.MAX_BUFFER_BYTES": "test_record_history_omits_values_of_prefix_that_floods_buffer",
    "history.recorder.MAX_BURST_BYTES": "test_record_history_omits_values_of_prefix_that_floods_buffer",
    "net.tls_listener.MAX_PENDING_HANDSHAKES": "test_tls_handshake_flood_does_not_block_clients",
    "servers.connection_limits.MAX_UNAUTHENTICATED": "test_unauthenticated_limit_evicts_oldest_connection",
    "service.events.tally.MAX_QUEUES": "test_statistics_keep_queue_of_quiet_prefix",
    "service.events.window.MAX_TRACKED_PREFIXES": "test_event_window_keeps_events_of_quiet_prefix_beside_busy_one",
    "service.workers.MAX_WORKERS": "test_workers_keeps_other_team_beside_many_names",
    "service.workers.MAX_ENDED": "test_workers_keeps_other_team_beside_many_ended_ones",
    "service.workers.MAX_NAMES": "test_workers_lists_other_team_beside_claims_with_many_queues",
}
# Limits that all teams share, without a share for each -> words from their known limitation in SECURITY.md.
WITHOUT_SHARE: Final = {
    "auth.policy_agent.MAX_CONNECTIONS": "connections to OPA",
    "core.handlers.expiry.MAX_EXPIRED_TASKS": "Work that is due",
    "core.handlers.queue_settings.MAX_UPDATED": "Work that is due",
    "history.coverage.MAX_EVICTIONS": "reports older evictions to all teams",
    "core.transitions.log_time.MAX_ARRIVALS": "Work that is due",
    "core.transitions.log_time.MAX_MOVED": "Work that is due",
    "core.transitions.log_time.MAX_SORTED": "Work that is due",
    "core.tables.rate_tokens.MAX_STEPS": "Work that is due",
    "core.tables.gc_index.MAX_SCANNED": "Work that is due",
    "core.tables.docs.MAX_EMPTY_SETS_KEPT": "empty doc sets",
    "core.tables.numbered_queues.MAX_KEPT": "queues with integer ids",
    "servers.http.operator_endpoints.MAX_QUEUES_READ": "Metrics and the operator's list of problems",
    "service.diagnostics.error_groups.MAX_ERRORS": "Metrics and the operator's list of problems",
    "service.diagnostics.problems.MAX_QUEUES": "Metrics and the operator's list of problems",
    "service.diagnostics.task_problems.MAX_FAILURES": "Metrics and the operator's list of problems",
    "service.diagnostics.task_problems.MAX_PROBLEMS_PER_KIND": "Metrics and the operator's list of problems",
    "service.diagnostics.workflow_problems.MAX_ERRORS": "Metrics and the operator's list of problems",
    "service.diagnostics.workflow_problems.MAX_QUEUES": "Metrics and the operator's list of problems",
    "service.events.rates.MAX_TOTALS": "Metrics and the operator's list of problems",
    "service.events.tally.MAX_NEW_QUEUES": "new queues each second",
    "service.events.tally.MAX_CLAIMED": "new queues each second",
    "shards.connection.MAX_BUFFERED_BYTES": "one connection to each other shard",
}
# Shared too, but an eviction costs only time.
CACHES: Final = {
    "auth.policy_agent.MAX_CACHE_ENTRIES",
    "backends.task_pages.MAX_CACHED_LISTINGS",
    "core.tables.task_fields.MAX_SHARED",
    "dialects.attempts.MAX_SPENT_OWNERS",
    "dialects.sqs.definitions.MAX_CACHED",
    "service.quotas.tenants.MAX_READ_JOURNAL_BYTES",
    "shards.owners.MAX_NAMES",
    "shards.task_locator.MAX_SEEN",
}
# Limits of one request, connection, item or step, or of what only operators control. Each line begins with a module.
_NOT_SHARED: Final = """
    auth.cluster_secret MAX_BYTES
    auth.issuer MAX_RESPONSE_BYTES
    auth.store MAX_FILE_BYTES MAX_TOKENS
    backends.api MAX_LISTING_BYTES
    backends.garbage_collection MAX_COLLECTED_OBJECTS
    backends.poison_entry MAX_EMPTY_ENTRIES
    backends.postgres.batches MAX_OPERATIONS MAX_BYTES
    backends.postgres.driver MAX_PREPARED
    backends.postgres.inbox MAX_TASKS MAX_BYTES
    backends.postgres.log_connection MAX_ROWS MAX_BYTES
    backends.postgres.snapshots MAX_PART_BYTES
    backends.postgres.values MAX_BYTES MAX_VALUES
    backends.task_filter MAX_SEARCHED_BYTES
    backends.values.source MAX_DAMAGED
    core.large_table MAX_DICT_ITEMS
    backends.state_import MAX_IN_FLIGHT
    core.field_types MAX_NUMBER
    core.handlers.group_stats MAX_SCANNED
    core.handlers.parents MAX_ANCESTORS
    core.handlers.leases MAX_CLAIM_BYTES MAX_CLAIMED
    core.handlers.inbox MAX_UNREAD_BYTES
    core.handlers.prefix_moves MAX_DROPPED
    core.handlers.reads MAX_SCANNED MAX_ROWS MAX_TASK_BATCH
    core.handlers.renumbering MAX_COST
    core.handlers.workflow_list MAX_SCANNED
    core.queries MAX_PAGE_BYTES
    core.snapshots.export MAX_PART_RECORDS MAX_PART_BYTES
    core.snapshots.prefix_copy MAX_SCANNED
    core.tables.discarded MAX_FREED
    core.tables.docs MAX_DELETED_SETS MAX_STALE_DELETIONS
    core.tables.functions MAX_BYTES MAX_CONTAINERS
    core.tables.history MAX_JOURNAL_BYTES
    core.tables.idempotency MAX_EXPIRED
    core.tables.list_view MAX_COPIED
    core.tables.numbered_queues MAX_FOLDS_PER_ENTRY
    core.tables.prefixes MAX_PREFIXES
    core.tables.sorted_list MAX_PART
    core.tables.task_logs MAX_STATUS_BYTES
    core.tables.uploads MAX_UPLOAD_BYTES
    core.tables.timers MAX_UNSORTED MAX_FREED
    dialects.attempts MAX_SPENT_KEYS
    dialects.entroq.grpc_connection MAX_STREAMS MAX_ANONYMOUS_STREAMS MAX_HEADERS_BYTES
    dialects.entroq.grpc_methods MAX_DETAILS_BYTES MAX_CLAIM_BYTES
    dialects.entroq.handlers MAX_LISTED MAX_HELD_DOCS_NAMED
    dialects.entroq.protobuf MAX_PLAIN_NOTATION MAX_FIELDS MAX_VARINT_BYTES
    dialects.entroq.protojson MAX_TEXTS MAX_PREFIXES MAX_MESSAGES
    dialects.entroq.requests MAX_SETS MAX_QUEUES
    dialects.sqs.actions MAX_ENTRIES
    dialects.sqs.catalog MAX_CONFLICTS
    dialects.sqs.definitions MAX_MESSAGE_BYTES MAX_RECEIVE_COUNT
    dialects.sqs.message_format MAX_ATTRIBUTES
    dialects.sqs.query_protocol MAX_FIELDS MAX_DEPTH
    dialects.sqs.queues MAX_TAGS MAX_LISTED
    dialects.sqs.redrive MAX_MOVES MAX_READ
    dialects.sqs.receiving MAX_MESSAGES MAX_CLAIMS MAX_NAMES
    dialects.sqs.routes MAX_UNCOUNTED_BYTES
    dialects.taskq MAX_SERIAL
    history.keeper MAX_INTERVALS
    history.recorder MAX_TAKEN_BYTES
    history.rows MAX_BINARY_BYTES MAX_PARENTS
    history.search MAX_EXAMINED_ROWS MAX_ATTEMPTS
    history.store MAX_INSERTED_ROWS
    history.workflows MAX_ENTRIES MAX_ITEMS MAX_NAMES MAX_RETRIES MAX_READ_ITEMS
    servers.admission MAX_ANONYMOUS_BODY_BYTES
    servers.connection_limits MAX_REFUSED
    servers.http.batching MAX_BATCHED_BODY_BYTES MAX_BATCH_OPERATIONS
    servers.http.limits MAX_REQUEST_LINE_BYTES MAX_HEADER_BYTES MAX_HEADERS
    servers.http.negotiation MAX_RANGES
    servers.http.requests MAX_PARAMETERS
    servers.http.responses MAX_COPIED_BYTES
    servers.text.batch MAX_SERIAL
    servers.text.limits MAX_BATCH_REQUESTS MAX_IN_FLIGHT_AFTER_LONG MAX_IN_FLIGHT MAX_IN_FLIGHT_BYTES
    servers.text.limits MAX_CONCURRENT_QUERIES
    servers.text.parser MAX_LINE_BYTES MAX_SKIPPED_BYTES MAX_RID
    servers.text.replies MAX_ERROR_BYTES
    service.access.opa MAX_SEPARATE_CHECKS
    service.backup MAX_COUNT MAX_RECORDS
    service.diagnostics.capacity_problems MAX_NAMED
    service.diagnostics.failure_causes MAX_OTHERS MAX_DONE MAX_VALUE_BYTES MAX_FIELDS MAX_TEXT MAX_CHANGES
    service.diagnostics.failure_causes MAX_TRAITS MAX_P_VALUE
    service.diagnostics.task_problems MAX_EXAMINED MAX_EXAMPLES MAX_DEPTH
    service.diagnostics.waiting_reasons MAX_AWAITED MAX_CLAIMED_TASKS MAX_DEPTH MAX_COMPARED
    service.events.rates MAX_SECONDS
    service.events.releases MAX_PERIODS
    service.events.view MAX_SCAN_EVENTS MAX_SCANS
    service.events.window MAX_BATCH
    service.history MAX_PERIODS MAX_GAPS
    service.jobs.actions MAX_TRIES
    service.jobs.listing MAX_QUEUES MAX_PAGES MAX_FAILURES
    service.jobs.rules MAX_CLAIMANT_BYTES
    service.names MAX_ID_BYTES MAX_CLAIMANT_BYTES MAX_KEY_BYTES MAX_NAMESPACE_BYTES
    service.names MAX_DOC_KEY_BYTES
    service.protocol.large_values MAX_ITEMS
    service.protocol.long_replies MAX_ESTIMATE_BYTES
    service.protocol.task_logs MAX_RESULT_NESTING MAX_CHUNKS
    service.workflows.timelines MAX_ROWS MAX_VALUE_BYTES
    service.workflows.status MAX_NAMED
    service.service MAX_QUICK_READ_IDS MAX_LISTED_IDS
    service.quotas.storage MAX_CAPS_SENT
    service.verbs MAX_LOG_PAGE_BYTES
    service.workers MAX_CLAIMS
    service.workflows.actions MAX_OPEN_CHILDREN MAX_TRIES MAX_READ_BYTES MAX_READ_ENTRIES MAX_READ_ITEMS
    shards.connection MAX_SILENT_CHECKS
    shards.mover MAX_NAMES
    shards.shard_file MAX_FILE_BYTES MAX_SHARDS MAX_PORT
"""
NOT_SHARED: Final = {
    f"{module}.{name}"
    for module, *names in map(str.split, _NOT_SHARED.strip().splitlines())
    for name in names
}

# No team's request reaches these packages, or only after the service has applied its quotas.
_EXEMPT_PACKAGES: Final = ("backends.raft.", "commands.", "config.")
# Durations and the lengths of texts are no capacity.
_EXEMPT_UNITS: Final = ("_S", "_MS", "_US", "_CHARS", "_CHARACTERS", "_DIGITS", "_SHOWN")


def constants() -> set[str]:
    """Return the constants that need a place in a table, as ``module.NAME`` without a leading underscore."""
    root = Path(raftq_cluster.__file__).parent
    found = {
        ".".join([*path.relative_to(root).with_suffix("").parts, name])
        for path in root.rglob("*.py")
        for name in re.findall(r"^_?(MAX_\w+)[^=\n]*=", path.read_text("utf-8"), re.MULTILINE)
    }
    return {
        it for it in found if not (it.startswith(_EXEMPT_PACKAGES) or it.endswith(_EXEMPT_UNITS))
    }
