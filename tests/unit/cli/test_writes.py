"""A write is retried at the next endpoint only if it certainly wasn't applied. Otherwise: exit code 3."""

from __future__ import annotations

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
    CUT,
    CUT_LATE,
    DEAD_URL,
    GARBAGE,
    HALF,
    HANG,
    OTHER_DEAD_URL,
    Fault,
    FaultyNode,
    StartNode,
    page,
)
from tests.support.cli.run_commands import run, run_at

NO_LEADER = NoQuorum("no leader in 2000 ms")
LEFT = NoQuorum("forwarded, then the leader was lost", outcome=Outcome.UNKNOWN)
LATE = TimedOut("no answer in time", outcome=Outcome.UNKNOWN)
BAD_GATEWAY = page(502, b"<html>bad gateway</html>")

each_write = pytest.mark.parametrize("write", [("put", "k", "v"), ("delete", "k")], ids=["put", "delete"])


@pytest.fixture
def start_node(start_node: StartNode) -> StartNode:
    """Starts a node that only records its writes, and only has its fault for them."""

    def start(fault: Fault = None) -> FaultyNode:
        node = start_node(fault)
        node.passes_reads = True
        return node

    return start


def test_a_write_is_done_by_the_first_endpoint_that_takes_it(start_node: StartNode) -> None:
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
def test_what_was_not_applied_moves_on(start_node: StartNode, error: Fault, write: tuple[str, ...]) -> None:
    one = start_node(error)
    two = start_node()
    assert run_at(f"{one.url},{two.url}", *write).exit_code == 0
    assert len(one.requests) == len(two.requests) == 1


AMBIGUOUS = [
    *(CUT, CUT_LATE, HALF, GARBAGE, HANG, LEFT, LATE, RuntimeError("a mistake")),
    *(BAD_GATEWAY, page(503, b"<html>unavailable</html>"), page(200, b"<html>hello</html>")),
]


@pytest.mark.parametrize("fault", AMBIGUOUS, ids=str)
@each_write
def test_anything_ambiguous_ends_as_unknown_and_is_never_sent_again(
    start_node: StartNode, fault: Fault, write: tuple[str, ...]
) -> None:
    one = start_node(fault)
    two = start_node()
    result = run_at(f"{one.url},{two.url}", *write)
    assert (result.exit_code, result.stdout) == (3, ""), result.output
    assert "may have happened" in result.stderr
    assert (len(one.requests), two.requests) == (1, [])


@pytest.mark.parametrize("fault", [page(200, b"hello"), page(404, b"?"), BAD_GATEWAY, GARBAGE, HANG], ids=str)
def test_a_write_only_goes_where_a_node_has_answered(start_node: StartNode, fault: Fault) -> None:
    other = start_node(fault)
    without_leader = start_node(NO_LEADER)
    node = start_node()
    other.passes_reads = False
    for endpoints in ([other, node], [without_leader, other, node]):
        assert run_at(",".join(each.url for each in endpoints), "put", "k", "v").exit_code == 0
    assert (other.requests, len(node.requests)) == (["GET /v1/cluster"] * 2, 2)


def test_a_write_that_finds_no_node_was_not_applied(start_node: StartNode) -> None:
    other = start_node(page(404, b"?"))
    other.passes_reads = False
    result = run_at(f"{other.url},{DEAD_URL}", "put", "k", "v")
    assert (result.exit_code, "HTTP status 404" in result.stderr) == (4, True)


@pytest.mark.parametrize("error", [TooLarge("at most 1 byte"), NotANumber("it is not a number")], ids=str)
def test_a_refusal_is_not_taken_elsewhere(start_node: StartNode, error: Fault) -> None:
    one = start_node(error)
    two = start_node()
    result = run_at(f"{one.url},{two.url}", "put", "k", "v")
    assert (result.exit_code, result.stderr, two.requests) == (1, f"Error: {error}\n", [])


def test_no_quorum_anywhere_is_4(start_node: StartNode) -> None:
    endpoints = f"{start_node(NO_LEADER).url},{DEAD_URL},{start_node(NO_LEADER).url}"
    result = run_at(endpoints, "put", "k", "v", "--timeout", "2s")
    assert result.exit_code == 4
    assert result.stderr == (
        "Error: no leader in 2000 ms. Nothing was changed. To see which nodes are missing, run "
        f"raftkv status --endpoints {endpoints}\n"
    )
    assert "Nothing was changed" not in run_at(endpoints, "get", "k", "--timeout", "300ms").stderr


@pytest.mark.usefixtures("command_loop")
def test_no_node_is_4_and_names_the_endpoints() -> None:
    result = run_at(f"{DEAD_URL},{OTHER_DEAD_URL}", "put", "k", "v")
    assert result.exit_code == 4
    assert f"{DEAD_URL}, {OTHER_DEAD_URL} (connection refused)" in result.stderr


def test_conditions(node: RestNode) -> None:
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


def test_the_node_is_told_a_shorter_timeout_than_we_wait(start_node: StartNode) -> None:
    """Each node gets half of the time, less what its answer may take."""
    one = start_node(NO_LEADER)
    two = start_node()
    run_at(f"{one.url},{two.url}", "put", "k", "v", "--timeout", "4s")
    for node in (one, two):
        assert 1_500 <= int(node.requests[0].split("timeout=")[1].removesuffix("ms")) <= 1_600


@pytest.mark.parametrize("fault", [CUT, CUT_LATE, LEFT, LATE, BAD_GATEWAY], ids=str)
@each_write
def test_with_an_idempotency_key_it_goes_on(
    start_node: StartNode, fault: Fault, write: tuple[str, ...]
) -> None:
    one = start_node(fault)
    two = start_node()
    assert run_at(f"{one.url},{two.url}", *write, "--idempotency-key", "t").exit_code == 0
    assert len(one.requests) == len(two.requests) == 1


@pytest.mark.parametrize("last", [NO_LEADER, QuotaExceeded("full"), LATE, DEAD_URL], ids=str)
def test_a_retried_write_is_unknown_if_no_node_tells_its_outcome(start_node: StartNode, last: Fault) -> None:
    endpoints = f"{start_node(CUT_LATE).url},{last if last == DEAD_URL else start_node(last).url}"
    assert run_at(endpoints, "put", "k", "v", "--idempotency-key", "t", "--timeout", "1s").exit_code == 3


def test_what_excludes_each_other(node: RestNode) -> None:
    for arguments in (
        ("delete", "k", "--prefix", "--end", "l"),
        ("delete", "k", "--prefix", "--if-revision", "1"),
        ("delete", "k", "--end", "l", "--if-revision", "1"),
        ("list", "k", "--start", "a"),
    ):
        assert run(node, *arguments).exit_code == 2


def test_a_value_that_is_missing_is_not_read_from_standard_input(node: RestNode) -> None:
    """``raftkv put key $UNSET </dev/null`` must not erase the value."""
    node.store.put(b"k", b"precious", None)
    result = run(node, "put", "k", stdin="")
    assert (result.exit_code, node.store.get(b"k").value) == (2, b"precious")
    assert "Missing argument 'VALUE'" in result.stderr


def test_a_value_that_looks_like_an_option(node: RestNode) -> None:
    for arguments in (("put", "k", "-5"), ("get", "-k"), ("delete", "--k--"), ("lease", "grant", "-5s")):
        result = run(node, *arguments)
        assert result.exit_code == 2
        assert 'Write "--" before a value that begins with a dash' in result.stderr
    assert (run(node, "put", "k", "--", "-5").exit_code, node.store.get(b"k").value) == (0, b"-5")


def test_hints_for_unknown_options_fit_the_command() -> None:
    assert "use --endpoints HOST:PORT" in CliRunner().invoke(main, ["get", "k", "--port", "8001"]).stderr
    assert CliRunner().invoke(main, ["serve", "--xyzzy"]).stderr.endswith("No such option '--xyzzy'.\n")


def test_what_a_node_calls_a_bad_request_is_a_usage_error(node: RestNode) -> None:
    result = run(node, "put", "k", "v", "--ttl", "1ms")
    assert (result.exit_code, "100ms" in result.stderr, result.stderr.count("\n")) == (2, True, 1)


def test_delete_with_empty_end_is_a_usage_error(node: RestNode) -> None:
    """``raftkv delete k --end "$UNSET"`` must not delete the key."""
    assert run(node, "put", "k", "precious").exit_code == 0
    result = run(node, "delete", "k", "--end", "")
    assert result.exit_code == 2
    assert "--end must not be empty" in result.stderr
    assert node.store.get(b"k") is not None
