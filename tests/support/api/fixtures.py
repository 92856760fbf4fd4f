"""Fixtures for API tests: an in-memory server, a connection to it, its captured log, and two groups."""

from collections.abc import Iterator, MutableMapping
from contextlib import closing
from typing import Any

import pytest

from tests.support.api.client import Connection
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.logs import capture_logs
from tests.support.virtual_time import MemoryLoop
from tools.harness.certificates import certificates


@pytest.fixture(params=["plain", "tls"])
def with_and_without_tls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test twice. The second time, its nodes only accept TLS."""
    if request.param == "tls":
        monkeypatch.setattr(RestNode, "certificates", certificates())


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop)
    yield node
    node.close()


@pytest.fixture
def client(node: RestNode) -> Iterator[Connection]:
    with Connection(node) as connection:
        yield connection


@pytest.fixture
def log_lines() -> Iterator[list[MutableMapping[str, Any]]]:
    """The server's log records since the test started."""
    with capture_logs() as lines:
        yield lines


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop)) as groups:
        yield groups
