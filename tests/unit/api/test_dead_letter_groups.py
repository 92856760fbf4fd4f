"""Tests for counting, retrying and deleting dead letters by task and error type."""

from __future__ import annotations

import pytest

from tests.support.api.hold import Hold
from tests.support.api.node import RestNode
from tests.support.api.queues import Curl

IDS = [f"{number:02}" for number in range(50)]
both_actions = pytest.mark.parametrize("action", ["retry", "delete"])


@pytest.fixture
def curl(node: RestNode) -> Curl:
    return Curl(node)


def fail_waiting(curl: Curl, error: str = "Outage") -> None:
    while job := curl.take():
        curl.do("POST /fail", receipt=job["receipt"], error=error, max_attempts=1)


def finish(curl: Curl, action: str, cursor: str | None = None) -> int:
    """Send the remaining requests for the group "Outage", and return the number of affected jobs."""
    total = 0
    while True:
        batch = curl.do(f"POST /dead/{action}", error_type="Outage", cursor=cursor)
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
    curl: Curl, value: str, error: str, expected: tuple[str, str]
) -> None:
    curl.put("a", value=value)
    fail_waiting(curl, error)
    [group] = curl.do("GET /dead/groups")["groups"]
    assert (group["task"], group["error_type"]) == expected
    assert curl.do("POST /dead/retry", task=group["task"], error_type=group["error_type"])["count"] == 1


@both_actions
@pytest.mark.parametrize("body", [{"cursor": None}, {"task": None}, {"task": "", "cursor": "x"}])
def test_missing_group_filter_or_invalid_cursor_is_rejected(
    curl: Curl, action: str, body: dict[str, str | None]
) -> None:
    assert curl.refusal(f"POST /dead/{action}", **body) == "bad_request"


@both_actions
def test_duplicate_request_neither_repeats_nor_skips_jobs(curl: Curl, action: str) -> None:
    curl.node.store.revision = 1 << 50  # Large revisions make the stored result larger.
    curl.put(*IDS)
    fail_waiting(curl)
    first, second = (curl.once("key").do(f"POST /dead/{action}", error_type="Outage") for _ in range(2))
    assert first["count"] == second["count"] == len(IDS) - curl.counts()["dead"]
    assert second["count"] + finish(curl, action, second["cursor"]) == len(IDS)


def test_group_retry_does_not_repeat_job_that_fails_again_between_pages(curl: Curl) -> None:
    curl.put(*IDS)
    fail_waiting(curl)
    first = curl.do("POST /dead/retry", error_type="Outage")
    fail_waiting(curl)
    assert first["count"] + finish(curl, "retry", first["cursor"]) == len(IDS)


@both_actions
def test_group_action_skips_job_that_changes_group_concurrently(
    curl: Curl, node: RestNode, action: str
) -> None:
    curl.put("a", "b")
    fail_waiting(curl)
    with Hold(node, node.service, "propose") as hold:
        sent = curl.send(f"POST /dead/{action}", error_type="Outage")
        hold.wait()
        curl.do("POST /jobs/a/retry")
        fail_waiting(curl, "Declined")
    assert finish(curl, action, sent.reply().json["cursor"]) == 1
    assert curl.do("GET /jobs/a")["state"] == "dead"


def test_group_actions_leave_new_job_with_same_id_waiting(curl: Curl) -> None:
    curl.put("a", "b")
    fail_waiting(curl)
    curl.put("a")
    assert (finish(curl, "retry"), finish(curl, "delete")) == (1, 1)
    assert curl.counts() == {"waiting": 2}


@both_actions
def test_group_retry_and_delete_succeed_when_store_is_over_quota(
    curl: Curl, node: RestNode, action: str
) -> None:
    curl.put(*IDS, priority=3)
    fail_waiting(curl)
    node.service.database.quota.limit_bytes = node.store.size_bytes // 2
    assert finish(curl, action) == len(IDS)
