"""Tests for the "Differences from etcd" table in docs/guide/etcd.md."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[3]
# The names of each row's tests, keyed by the row's first cell.
ROWS = {
    "history": [
        "test_key_history_expires_by_cluster_time_not_wall_clock",
        "test_imported_history_may_exceed_change_limit_until_later_writes_trim_it",
        "test_watch_replays_oversized_deletion_only_without_previous_values",
    ],
    "old revisions in a transaction that writes, HashKV and snapshots": [
        "test_archived_revision_is_readable_but_compacted_for_write_txn_and_hashkv"
    ],
    "large responses with old values": [
        "test_slow_response_is_aborted_when_it_pins_too_many_compacted_values"
    ],
    "revisions after a restore": ["test_restore_exceeds_32_bit_revisions_without_warning"],
    "deleting a range": ["test_range_delete_work_budget_matches_documented_key_counts"],
    "transactions": ["test_txn_is_limited_to_5000_operations_and_8_mib_of_writes"],
    "keys per lease": ["test_keys_per_lease_are_capped_so_expiry_fits_work_budget"],
    "a transaction that puts and deletes the same key": [
        "test_txn_that_puts_and_deletes_same_key_is_rejected"
    ],
    "keys that are written or watched": [
        "test_put_txn_and_lock_reject_oversized_key",
        "test_watch_on_oversized_key_is_cancelled",
        "test_import_fails_and_identifies_oversized_key",
        "test_maximum_length_key_is_readable_through_rest_url",
    ],
    "numbers of leases, watches, connections and permissions": [
        "test_stream_and_lease_limits_apply_per_user",
        "test_idle_connection_is_closed_only_at_connection_limit",
        "test_role_or_user_change_exceeding_permission_limit_is_rejected",
    ],
    "names of users and roles": ["test_account_name_that_is_too_long_or_has_control_characters_is_rejected"],
    "permissions": [
        "test_user_without_role_is_denied_every_method_that_requires_login",
        "test_open_watch_is_closed_when_auth_is_enabled_or_role_is_revoked",
    ],
    "a permission that is granted again, or for a range of one key": [
        "test_granting_equivalent_range_replaces_existing_permission"
    ],
    "no-op requests": ["test_repeated_compact_at_zero_succeeds_and_campaign_returns_current_revision"],
    "invalid requests for locks and elections": ["test_unlock_without_key_fails_with_invalid_argument"],
    "a JSON object that repeats a field": ["test_repeated_json_field_is_rejected"],
    "progress notifications": ["test_idle_watch_reports_progress_on_each_heartbeat"],
    "a watcher that doesn't read": [
        "test_paused_watcher_receives_all_events_after_resuming_reads",
        "test_paused_watchers_beyond_paused_stream_memory_limit_are_closed",
    ],
    "a response or snapshot that isn't read": [
        "test_response_is_aborted_if_client_never_opens_flow_control_window"
    ],
    "a lagging election observer": ["test_lagging_election_observer_skips_to_latest_value_after_compaction"],
    "password logins": ["test_concurrent_guesses_are_throttled_without_blocking_other_addresses"],
    "a write with an unknown outcome, over JSON": [
        "test_write_error_is_reported_as_retryable_only_if_write_was_not_applied"
    ],
    "`member add`": ["test_member_add_generates_node_id"],
    "web pages and public host names, over JSON": [
        "test_gateway_rejects_write_with_foreign_origin_or_host_header"
    ],
    "lease renewals over a WebSocket": ["test_only_streams_that_read_accept_websocket"],
    "API v2, Downgrade, etcd's other metrics": [
        "test_v2_api_and_downgrade_are_not_served",
        "test_node_exports_metrics_used_by_etcd_alert_rules",
    ],
    "alarms": ["test_nospace_alarm_blocks_etcd_puts_but_not_rest_puts"],
    "locks, elections and services of the REST API": [
        "test_rest_lock_is_invisible_to_etcd_api_but_consumes_revision"
    ],
    "leases of the REST API": ["test_grpc_and_rest_apis_share_keys_and_leases"],
    "several groups": ["test_etcd_leases_block_sharding_and_sharded_store_rejects_etcd_calls"],
}


@pytest.mark.slow
def test_each_documented_etcd_difference_has_reason_and_existing_test() -> None:
    page = (TESTS.parent / "docs/guide/etcd.md").read_text()
    section = page.partition("\n## Differences from etcd\n")[2].partition("\n## ")[0]
    lines = [re.sub(r"\[(.*?)]\(.*?\)", r"\1", line) for line in section.splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]
    assert [row[0] for row in rows] == list(ROWS)
    source = "".join(path.read_text() for path in TESTS.rglob("test_*.py"))
    for title, _, _, reason in rows:
        assert reason, title
        assert ROWS[title], title
        for name in ROWS[title]:
            assert f"def {name}(" in source, name
