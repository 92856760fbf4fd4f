"""Tests that long-running commands discover the other members, and that other commands don't."""

import shlex
from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest
from click.testing import CliRunner, Result

from raftkv.cli import main
from raftkv.cli.ambient_options import find_unknown_env_vars
from tests.support.client.stub import StubNode, make_problem
from tests.support.virtual_time import MemoryLoop

LONG_RUNNING = [
    "lock a -- true",
    "election campaign a -- true",
    "election observe a",
    "service register a host:80 -- true",
    "cron a @hourly -- true",
    "queue work a -- true",
    "watch a",
    "exec --prefix a -- true",
]
ONE_SHOT = [
    "get a",
    "put a b",
    "election leader a",
    "service list",
    "cron --list",
    "cron a --pause",
    "queue put a b",
]


@pytest.fixture
def nodes(command_loop: MemoryLoop) -> Iterator[list[StubNode]]:
    """A node that is shutting down, and another member, whose rejection ends any command that reaches it."""
    stack = AsyncExitStack()
    stubs = [
        StubNode([make_problem(503, "shutting_down")]),
        StubNode([make_problem(403, "permission_denied")]),
    ]
    for stub in stubs:
        command_loop.run(stack.enter_async_context(stub))
    # Some commands would retry forever, so the first node eventually rejects them, too.
    command_loop.call_later(30, stubs[0].script.extend, stubs[1].script)
    stubs[0].members = [stub.url for stub in stubs]
    yield stubs
    command_loop.run(stack.aclose())


def run(node: StubNode, line: str, discover: str | None) -> Result:
    variables = {"RAFTKV_ENDPOINTS": node.url, "RAFTKV_TOKEN": "secret", "RAFTKV_DISCOVER": discover}
    return CliRunner().invoke(main, shlex.split(line), env=variables, catch_exceptions=False)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("discover", [None, "", "true"])
@pytest.mark.parametrize("line", LONG_RUNNING)
def test_long_running_command_fails_over_with_its_token(
    nodes: list[StubNode], line: str, discover: str | None
) -> None:
    listed, unlisted = nodes
    run(listed, line, discover)
    assert {request.headers["Authorization"] for request in unlisted.requests} == {"Bearer secret"}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "discover"),
    [(line, "false") for line in LONG_RUNNING]
    + [(line, value) for line in ONE_SHOT for value in (None, "true", "maybe")],
)
def test_command_without_discovery_uses_only_listed_node(
    nodes: list[StubNode], line: str, discover: str | None
) -> None:
    listed, unlisted = nodes
    run(listed, line, discover)
    assert listed.requests
    assert not unlisted.requests


@pytest.mark.parametrize("line", LONG_RUNNING)
def test_invalid_discover_variable_is_usage_error(nodes: list[StubNode], line: str) -> None:
    result = run(nodes[0], line, "maybe")
    assert result.exit_code == 2
    assert "RAFTKV_DISCOVER must be true or false, not 'maybe'" in result.output
    assert not nodes[0].requests


def test_discover_variable_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_DISCOVER", "false")
    assert "RAFTKV_DISCOVER" not in find_unknown_env_vars([])
