"""Each row of "Differences from etcd" in docs/reference/etcd.md has a reason and a test."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).parents[2]
# These are the names of each row's tests, by its first cell.
ROWS = {
    "history": [
        "test_changes_expire_by_cluster_time_and_not_by_the_clock",
        "test_an_imported_history_may_be_longer_for_a_while",
        "test_a_watch_does_not_load_all_values_of_a_large_deletion",
    ],
    "old revisions in a transaction that writes, HashKV and snapshots": [
        "test_what_needs_the_history_in_memory"
    ],
    "large responses with old values": ["test_a_slow_client_cannot_keep_replaced_values_in_memory"],
    "revisions after a restore": ["test_it_warns_of_revisions_beyond_32_bits"],
    "deleting a range": ["test_the_documented_numbers_of_keys_are_deleted_at_once"],
    "transactions": ["test_the_documented_limits_of_a_transaction"],
    "keys of one lease": ["test_a_lease_has_no_more_keys_than_can_go_at_once"],
    "a transaction that puts and deletes the same key": ["test_a_revision_changes_a_key_once"],
    "keys that are written or watched": [
        "test_keys_are_limited",
        "test_the_key_of_a_watch_is_limited",
        "test_a_key_that_is_too_long_is_named",
        "test_the_longest_key_fits_into_a_url",
    ],
    "numbers of leases, watches, connections and permissions": [
        "test_a_user_has_a_share_of_streams_and_leases",
        "test_idle_connections_are_only_closed_to_make_room",
        "test_no_change_gives_a_user_too_many_permissions",
    ],
    "names of users and roles": ["test_names_that_are_rejected"],
    "permissions": [
        "test_a_user_without_a_role_may_do_nothing",
        "test_watches_end_with_their_permission",
    ],
    "a permission that is granted again, or for a range of one key": ["test_a_role_has_each_range_once"],
    "requests that change nothing": ["test_requests_that_change_nothing"],
    "invalid requests for locks and elections": ["test_an_invalid_unlock"],
    "progress notifications": ["test_a_quiet_watch_reports_progress_with_each_heartbeat"],
    "a watcher that doesn't read": [
        "test_a_watcher_that_does_not_read_is_paused",
        "test_paused_watchers_have_a_share_of_the_memory",
    ],
    "a response or snapshot that isn't read": ["test_a_client_that_opens_no_window_loses_its_response"],
    "an observer of an election that is far behind": ["test_an_observer_outlasts_a_compaction"],
    "logins with a password": ["test_logins_at_the_same_time_are_throttled"],
    "a write with an unknown outcome, over JSON": ["test_only_unapplied_writes_are_repeated"],
    "`member add`": ["test_the_cluster_names_a_new_member"],
    "web pages and public host names, over JSON": ["test_web_pages_cannot_write"],
    "API v2, Downgrade, etcd's other metrics": [
        "test_what_is_not_served",
        "test_the_metrics_of_etcds_alert_rules",
    ],
    "alarms": ["test_an_alarm_stops_only_etcds_api"],
    "locks, elections and services of the REST API": ["test_locks_of_rest_are_separate_and_take_revisions"],
    "leases of the REST API": ["test_one_store"],
    "several groups": ["test_sharded_stores_are_rejected"],
}


def test_each_row_has_a_reason_and_a_test() -> None:
    page = (TESTS.parent / "docs/reference/etcd.md").read_text()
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
