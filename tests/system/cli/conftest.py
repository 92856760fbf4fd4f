"""Fixtures with a REST server on a real socket, for in-process and subprocess commands."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.api.node import LoopThread, RestNode
from tests.support.logs import capture_logs


@pytest.fixture
def thread() -> Iterator[LoopThread]:
    """The loop of the servers. Their logs stay out of the output of commands."""
    with capture_logs(), closing(LoopThread()) as thread:
        yield thread


@pytest.fixture
def node(thread: LoopThread) -> Iterator[RestNode]:
    with closing(RestNode(thread)) as node:
        yield node
