"""Fixtures for commands that run in virtual time."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from tests.support.api.node import RestNode
from tests.support.cli.faults import Fault, FaultyNode, StartNode
from tests.support.cli.in_memory import FakeChildren, patch_blocking_client
from tests.support.logs import capture_logs
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def command_loop(loop: MemoryLoop) -> Iterator[MemoryLoop]:
    """The event loop that runs commands. Node logs are captured, to keep them out of command output."""
    with pytest.MonkeyPatch.context() as patch, capture_logs():
        patch_blocking_client(loop, patch)
        yield loop


@pytest.fixture
def node(command_loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(command_loop)) as node:
        yield node


@pytest.fixture
def start_node(command_loop: MemoryLoop) -> Iterator[StartNode]:
    """A factory for nodes that record their requests, and optionally inject a fault."""

    def start(fault: Fault = None) -> FaultyNode:
        return stack.enter_context(closing(FaultyNode(RestNode(command_loop), fault)))

    with ExitStack() as stack:
        yield start


@pytest.fixture
def children(command_loop: MemoryLoop) -> Iterator[FakeChildren]:
    with pytest.MonkeyPatch.context() as patch:
        yield FakeChildren(command_loop, patch)
