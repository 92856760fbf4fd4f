"""Tests for ``raftkv health``, which Docker runs every ten seconds."""

import pytest

from raftkv.errors import NoQuorum
from tests.support.cli.faults import (
    CLOSE_BEFORE_EXECUTING,
    DEAD_URL,
    HANG,
    Fault,
    StartNode,
    build_proxy_response,
)
from tests.support.cli.run_commands import run_at


def health(endpoints: str, *options: str) -> tuple[int, str]:
    result = run_at(endpoints, "health", *options)
    return result.exit_code, result.output


def test_node_without_quorum_is_running_but_not_ready(start_node: StartNode) -> None:
    one = start_node(NoQuorum("no leader"))
    two = start_node()
    both = f"{one.url},{two.url}"
    assert health(both) == (0, f"{one.url} is running\n")
    assert health(both, "--ready") == (1, f"Error: {one.url} is not ready: no quorum\n")
    assert health(two.url, "--ready") == (0, f"{two.url} is ready\n")
    assert one.requests == ["GET /livez", "GET /readyz"]


@pytest.mark.parametrize("fault", [CLOSE_BEFORE_EXECUTING, HANG, build_proxy_response(500, b"")], ids=str)
def test_health_fails_on_faulty_node_without_trying_next_endpoint(
    start_node: StartNode, fault: Fault
) -> None:
    one = start_node(fault)
    two = start_node()
    code, output = health(f"{one.url},{two.url}")
    assert (code, two.requests) == (1, [])
    assert output.startswith(f"Error: {one.url} is not running: ")


@pytest.mark.usefixtures("command_loop")
def test_health_exits_with_1_if_node_is_unreachable() -> None:
    assert health(DEAD_URL)[0] == 1
