"""Fixtures with in-process nodes, for the blocking client that backups use."""

from collections.abc import Iterator
from math import inf

import pytest

from tests.support.api.node import RestNode
from tests.support.backup.files import SAMPLE_KEY_COUNT
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(scope="module")
def loop_thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """The server is in this process, and would log into the command's output."""
    with capture_logs():
        yield


@pytest.fixture
def node(loop_thread: LoopThread) -> Iterator[RestNode]:
    """A node with keys."""
    node = RestNode(loop_thread)
    for number in range(SAMPLE_KEY_COUNT):
        node.store.put(b"k%06d" % number, bytes(100), None)
    yield node
    node.close()


@pytest.fixture
def no_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let clients give up after one attempt at each node, so that no test waits for a timeout."""
    monkeypatch.setattr("raftkv.client.http.retries._BACKOFF_S", (inf,))


@pytest.fixture(autouse=True)
def _one_node_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent hedged requests, which a slow response on a busy machine would trigger."""
    monkeypatch.setattr("raftkv.client.http.attempts._INITIAL_HEDGE_DELAY_S", DEADLINE_S)
