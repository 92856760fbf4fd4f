"""Tests for a blocking call whose deadline passes after its request is buffered, but before it is sent."""

import http.client
import time
from typing import Any

import pytest

from raftkv import Client
from raftkv.errors import Outcome, RaftkvError
from raftkv.testing import LocalCluster
from tools.harness.waiting import block_until

TIMEOUT_S = 1.0


def test_expired_request_is_not_applied_and_http_response_constructor_does_not_raise(
    raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A response whose constructor has failed prints a traceback when it is finalized."""
    construct = http.client.HTTPResponse.__init__
    completed: list[bool] = []

    def construct_late(response: http.client.HTTPResponse, *arguments: Any, **options: Any) -> None:
        completed.append(False)
        late_s = time.monotonic() + TIMEOUT_S
        block_until(lambda: time.monotonic() > late_s, "the end of the call's time")
        construct(response, *arguments, **options)
        completed[-1] = True

    with Client(raftkv_cluster.endpoints.split(",")[0], learn=False) as client:
        client.put("late", "before")
        with monkeypatch.context() as patch, pytest.raises(RaftkvError) as raised:  # noqa: PT012
            patch.setattr(http.client.HTTPResponse, "__init__", construct_late)
            client.put("late", "after", timeout=TIMEOUT_S)
        assert completed == [True]
        assert raised.value.outcome is Outcome.NOT_APPLIED
        item = client.get("late")
        assert item is not None
        assert item.text == "before"
