"""A node for etcd API tests, whose fake service responds immediately."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from tests.support.api.node import RestNode
from tests.support.api.statuses import FOLLOWER_STATUS
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS


@contextmanager
def etcd_node(loop: MemoryLoop | LoopThread, **limits: Any) -> Iterator[RestNode]:
    """Yield a node. On exit, check that all memory and watches are released and no error was logged."""
    node = RestNode(loop, replace(LIMITS, max_request_bytes=3 << 19, **limits))
    node.service.status_report = FOLLOWER_STATUS | {"learners": []}
    pytest.MonkeyPatch().setattr(
        node.service, "members", lambda: {"members": [{"id": "n1", "address": "n1:1", "role": "leader"}]}
    )
    with capture_logs() as lines:
        yield node
        node.wait(
            lambda: not (node.budget.used_bytes or node.budget.paused_stream_bytes or len(node.service.hub))
        )
        node.close()
    assert not [line for line in lines if line["log_level"] == "error"]
