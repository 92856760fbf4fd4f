"""Tests for ``raftkv put`` and ``delete``: failover, conditions and usage errors.

Without an idempotency key, a write is retried on the next endpoint only if it definitely wasn't applied. An
unknown outcome has exit code 3.
"""

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.errors import (
    NoQuorum,
    NotANumber,
    Outcome,
    QuotaExceeded,
    ShuttingDown,
    TimedOut,
    TooLarge,
    TooManyRequests,
)
from tests.support.api.node import RestNode
from tests.support.cli.faults import (
    CLOSE_AFTER_EXECUTING,
    CLOSE_BEFORE_EXECUTING,
    DEAD_URL,
    GARBAGE,
    HANG,
    OTHER_DEAD_URL,
    TRUNCATE_RESPONSE,
    Fault,
    FaultyNode,
    StartNode,
    build_proxy_response,
)
from tests.support.cli.run_commands import run, run_at

NO_LEADER = NoQuorum("no leader in 2000 ms")
LEADER_LOST = NoQuorum("forwarded, then the leader was lost", outcome=Outcome.UNKNOWN)
TIMED_OUT = TimedOut("no answer in time", outcome=Outcome.UNKNOWN)
BAD_GATEWAY = build_proxy_response(502, b"<html>bad gateway</html>")

each_write = pytest.mark.parametrize("write", [("put", "k", "v"), ("delete", "k")], ids=["put", "delete"])


@pytest.fixture
def start_node(start_node: StartNode) -> StartNode:
    """Start nodes that record requests and inject their fault only for writes."""

    def start(fault: Fault = None) -> FaultyNode:
        node = start_node(fault)
        node.passes_reads = True
        return node

    return start


def test_write_is_sent_only_to_first_reachable_endpoint(start_node: StartNode) -> None:
    one = start_node()
    two = start_node()
    result = run_at(f"{DEAD_URL},{OTHER_DEAD_URL},{one.url},{two.url}", "put", "a/b", "hello")
    assert (result.exit_code, result.output) == (0, "created a/b (revision 1, version 1)\n")
    assert one.store.get(b"a/b").value == b"hello"
    assert two.requests == []


@pytest.mark.parametrize(
    "error",
    [
        NO_LEADER,
        ShuttingDown("this node is stopping"),
        TooManyRequests("10000 wait here", retry_after_ms=50),
        TimedOut("never left this node", outcome=Outcome.NOT_APPLIED),
    ],
    ids=str,
)
@each_write
def test_unapplied_write_is_retried_on_next_node_after_transient_error(
    start_node: StartNode, error: Fault, write: tuple[str, ...]
) -> None:
    one = start_node(error)
    two = start_node()
    assert run_at(f"{one.url},{two.url}", *write).exit_code == 0
    assert len(one.requests) == len(two.requests) == 1


AMBIGUOUS = [
    *(
        CLOSE_BEFORE_EXECUTING,
        CLOSE_AFTER_EXECUTING,
        TRUNCATE_RESPONSE,
        GARBAGE,
        HANG,
        LEADER_LOST,
        TIMED_OUT,
        RuntimeError("a mistake"),
    ),
    *(
        BAD_GATEWAY,
        build_proxy_response(503, b"<html>unavailable</html>"),
        build_proxy_response(200, b"<html>hello</html>"),
    ),
]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("fault", AMBIGUOUS, ids=str)
@each_write
def test_write_with_unknown_outcome_exits_3_and_is_not_retried(
    start_node: StartNode, fault: Fault, write: tuple[str, ...]
) -> None:
    one = start_node(fault)
    two = start_node()
    result = run_at(f"{one.url},{two.url}", *write)
    assert (result.exit_code, result.stdout) == (3, ""), result.output
    assert "may have happened" in result.stderr
    assert (len(one.requests), two.requests) == (1, [])


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "fault",
    [build_proxy_response(200, b"hello"), build_proxy_response(404, b"?"), BAD_GATEWAY, GARBAGE, HANG],
    ids=str,
)
def test_write_skips_endpoint_without_valid_response_to_cluster_request(
    start_node: StartNode, fault: Fault
) -> None:
    non_node = start_node(fault)
    without_leader = start_node(NO_LEADER)
    node = start_node()
    non_node.passes_reads = False
    for endpoints in ([non_node, node], [without_leader, non_node, node]):
        assert run_at(",".join(endpoint.url for endpoint in endpoints), "put", "k", "v").exit_code == 0
    assert (non_node.requests, len(node.requests)) == (["GET /v1/cluster"] * 2, 2)


def test_write_exits_4_if_no_endpoint_is_live_raftkv_node(start_node: StartNode) -> None:
    non_node = start_node(build_proxy_response(404, b"?"))
    non_node.passes_reads = False
    result = run_at(f"{non_node.url},{DEAD_URL}", "put", "k", "v")
    assert (result.exit_code, "HTTP status 404" in result.stderr) == (4, True)


@pytest.mark.parametrize("error", [TooLarge("at most 1 byte"), NotANumber("it is not a number")], ids=str)
def test_rejected_write_is_not_retried_on_another_node(start_node: StartNode, error: Fault) -> None:
    one = start_node(error)
    two = start_node()
    result = run_at(f"{one.url},{two.url}", "put", "k", "v")
    assert (result.exit_code, result.stderr, two.requests) == (1, f"Error: {error}\n", [])


def test_write_without_quorum_exits_4_and_reports_nothing_changed(start_node: StartNode) -> None:
    endpoints = f"{start_node(NO_LEADER).url},{DEAD_URL},{start_node(NO_LEADER).url}"
    result = run_at(endpoints, "put", "k", "v", "--timeout", "2s")
    assert result.exit_code == 4
    assert result.stderr == (
        "Error: no leader in 2000 ms. Nothing was changed. To see which nodes are missing, run "
        f"raftkv status --endpoints {endpoints}\n"
    )
    assert "Nothing was changed" not in run_at(endpoints, "get", "k", "--timeout", "300ms").stderr


@pytest.mark.usefixtures("command_loop")
def test_write_exits_4_and_lists_endpoints_if_all_are_unreachable() -> None:
    result = run_at(f"{DEAD_URL},{OTHER_DEAD_URL}", "put", "k", "v")
    assert result.exit_code == 4
    assert f"{DEAD_URL}, {OTHER_DEAD_URL} (connection refused)" in result.stderr


def test_conditional_put_and_delete_apply_only_if_condition_holds(node: RestNode) -> None:
    assert run(node, "put", "k", "1", "--if-absent").exit_code == 0
    again = run(node, "put", "k", "2", "--if-absent")
    assert (again.exit_code, "at revision 1" in again.stderr) == (1, True)
    assert run(node, "put", "k", "3", "--if-revision", "1").exit_code == 0
    assert run(node, "put", "k", "4", "--if-revision", "1").exit_code == 1
    assert run(node, "put", "k", "5", "--if-revision", "1", "--if-absent").exit_code == 2
    assert run(node, "delete", "k", "--if-revision", "1").exit_code == 1
    assert node.store.get(b"k").value == b"3"
    assert run(node, "delete", "k", "--if-revision", "2").exit_code == 0
    assert node.store.get(b"k") is None


def test_timeout_sent_to_node_is_shorter_than_client_timeout(start_node: StartNode) -> None:
    """Each node gets half of the timeout, minus a margin for its response."""
    one = start_node(NO_LEADER)
    two = start_node()
    run_at(f"{one.url},{two.url}", "put", "k", "v", "--timeout", "4s")
    for node in (one, two):
        assert 1_500 <= int(node.requests[0].split("timeout=")[1].removesuffix("ms")) <= 1_600


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "fault", [CLOSE_BEFORE_EXECUTING, CLOSE_AFTER_EXECUTING, LEADER_LOST, TIMED_OUT, BAD_GATEWAY], ids=str
)
@each_write
def test_idempotency_key_enables_failover_after_unknown_outcome(
    start_node: StartNode, fault: Fault, write: tuple[str, ...]
) -> None:
    one = start_node(fault)
    two = start_node()
    assert run_at(f"{one.url},{two.url}", *write, "--idempotency-key", "t").exit_code == 0
    assert len(one.requests) == len(two.requests) == 1


@pytest.mark.mostly_slow
@pytest.mark.parametrize("last", [NO_LEADER, QuotaExceeded("full"), TIMED_OUT, DEAD_URL], ids=str)
def test_write_exits_3_if_retries_cannot_resolve_unknown_outcome(start_node: StartNode, last: Fault) -> None:
    endpoints = (
        f"{start_node(CLOSE_AFTER_EXECUTING).url},{last if last == DEAD_URL else start_node(last).url}"
    )
    assert run_at(endpoints, "put", "k", "v", "--idempotency-key", "t", "--timeout", "1s").exit_code == 3


def test_conflicting_delete_and_list_options_are_usage_errors(node: RestNode) -> None:
    for arguments in (
        ("delete", "k", "--prefix", "--end", "l"),
        ("delete", "k", "--prefix", "--if-revision", "1"),
        ("delete", "k", "--end", "l", "--if-revision", "1"),
        ("list", "k", "--start", "a"),
    ):
        assert run(node, *arguments).exit_code == 2


def test_put_without_value_is_usage_error_instead_of_reading_stdin(node: RestNode) -> None:
    """``raftkv put key $UNSET </dev/null`` must not erase the value."""
    node.store.put(b"k", b"precious", None)
    result = run(node, "put", "k", stdin="")
    assert (result.exit_code, node.store.get(b"k").value) == (2, b"precious")
    assert "Missing argument 'VALUE'" in result.stderr


def test_argument_starting_with_dash_requires_double_dash_separator(node: RestNode) -> None:
    for arguments in (("put", "k", "-5"), ("get", "-k"), ("delete", "--k--"), ("lease", "grant", "-5s")):
        result = run(node, *arguments)
        assert result.exit_code == 2
        assert 'Write "--" before a value that begins with a dash' in result.stderr
    assert (run(node, "put", "k", "--", "-5").exit_code, node.store.get(b"k").value) == (0, b"-5")


def test_port_option_hints_at_endpoints_and_unrelated_option_gets_no_hint() -> None:
    assert "use --endpoints HOST:PORT" in CliRunner().invoke(main, ["get", "k", "--port", "8001"]).stderr
    assert CliRunner().invoke(main, ["serve", "--xyzzy"]).stderr.endswith("No such option '--xyzzy'.\n")


def test_bad_request_response_is_single_line_usage_error(node: RestNode) -> None:
    result = run(node, "put", "k", "v", "--ttl", "1ms")
    assert (result.exit_code, "100ms" in result.stderr, result.stderr.count("\n")) == (2, True, 1)


def test_delete_with_empty_end_is_usage_error(node: RestNode) -> None:
    """``raftkv delete k --end "$UNSET"`` must not delete the key."""
    assert run(node, "put", "k", "precious").exit_code == 0
    result = run(node, "delete", "k", "--end", "")
    assert result.exit_code == 2
    assert "--end must not be empty" in result.stderr
    assert node.store.get(b"k") is not None
