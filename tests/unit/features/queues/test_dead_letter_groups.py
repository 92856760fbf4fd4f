"""Tests for counting, retrying and deleting dead letters by task and error type."""

import pytest

from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient

IDS = [f"{number:02}" for number in range(50)]
both_actions = pytest.mark.parametrize("action", ["retry", "delete"])


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node)


def fail_waiting(curl: RestQueueClient, error: str = "Outage") -> None:
    while job := curl.take():
        curl.request_ok("POST /fail", receipt=job["receipt"], error=error, max_attempts=1)


def finish_group_action(curl: RestQueueClient, action: str, cursor: str | None = None) -> int:
    """Send the remaining requests for the group "Outage", and return the number of affected jobs."""
    total = 0
    while True:
        batch = curl.request_ok(f"POST /dead/{action}", error_type="Outage", cursor=cursor)
        total += int(batch["count"])
        if (cursor := batch["cursor"]) is None:
            return total


@pytest.mark.parametrize(
    ("value", "error", "expected"),
    [
        ('{"task": "shop.pay", "args": [NaN]}', "shop.Declined: card (7)", ("shop.pay", "shop.Declined")),
        ('{"args": {"task": "a"}, "task": "b"}', "OSError('a: b')", ("b", "OSError")),
        (r'{"task": "b\u00fc\"ro"}', "no mail server", ('bü"ro', "no mail server")),
        ('{"task": 1}', "(2006, 'gone')", ("", "(2006, 'gone')")),
        ("plain text", "x" * 300, ("", "x" * 200)),
    ],
)
def test_dead_letter_is_grouped_by_parsed_task_and_error_type(
    curl: RestQueueClient, value: str, error: str, expected: tuple[str, str]
) -> None:
    curl.put("a", value=value)
    fail_waiting(curl, error)
    [group] = curl.request_ok("GET /dead/groups")["groups"]
    assert (group["task"], group["error_type"]) == expected
    assert (
        curl.request_ok("POST /dead/retry", task=group["task"], error_type=group["error_type"])["count"] == 1
    )


@both_actions
@pytest.mark.parametrize("body", [{"cursor": None}, {"task": None}, {"task": "", "cursor": "x"}])
def test_missing_group_filter_or_invalid_cursor_is_rejected(
    curl: RestQueueClient, action: str, body: dict[str, str | None]
) -> None:
    assert curl.request_error_code(f"POST /dead/{action}", **body) == "bad_request"


@pytest.mark.slow
@both_actions
def test_duplicate_bulk_retry_or_delete_request_neither_repeats_nor_skips_jobs(
    curl: RestQueueClient, action: str
) -> None:
    curl.node.store.revision = 1 << 50  # Large revisions make the stored result larger.
    curl.put(*IDS)
    fail_waiting(curl)
    first, second = (
        curl.with_idempotency_key("key").request_ok(f"POST /dead/{action}", error_type="Outage")
        for _ in range(2)
    )
    assert first["count"] == second["count"] == len(IDS) - curl.counts()["dead"]
    assert second["count"] + finish_group_action(curl, action, second["cursor"]) == len(IDS)


@pytest.mark.slow
def test_bulk_retry_does_not_repeat_job_that_fails_again_between_pages(curl: RestQueueClient) -> None:
    curl.put(*IDS)
    fail_waiting(curl)
    first = curl.request_ok("POST /dead/retry", error_type="Outage")
    fail_waiting(curl)
    assert first["count"] + finish_group_action(curl, "retry", first["cursor"]) == len(IDS)


@both_actions
def test_bulk_retry_or_delete_skips_job_whose_error_type_changes_concurrently(
    curl: RestQueueClient, node: RestNode, action: str
) -> None:
    curl.put("a", "b")
    fail_waiting(curl)
    with PausedCall(node, node.service, "propose") as hold:
        sent = curl.send(f"POST /dead/{action}", error_type="Outage")
        hold.wait()
        curl.request_ok("POST /jobs/a/retry")
        fail_waiting(curl, "Declined")
    assert finish_group_action(curl, action, sent.read_response().json["cursor"]) == 1
    assert curl.request_ok("GET /jobs/a")["state"] == "dead"


@both_actions
def test_bulk_retry_and_delete_leave_new_job_with_same_id_waiting(curl: RestQueueClient, action: str) -> None:
    curl.put("a", "b")
    fail_waiting(curl)
    curl.put("a")
    assert finish_group_action(curl, action) == 2
    assert curl.counts() == {"waiting": 3 if action == "retry" else 1}


@pytest.mark.slow
@both_actions
def test_bulk_retry_and_delete_succeed_when_store_is_over_quota(
    curl: RestQueueClient, node: RestNode, action: str
) -> None:
    curl.put(*IDS, priority=3)
    fail_waiting(curl)
    node.service.database.quota.limit_bytes = node.store.size_bytes // 2
    assert finish_group_action(curl, action) == len(IDS)
