"""Tests for ``raftkv get`` and ``list``: byte-exact output, pagination and failover between endpoints."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.data import kv as kv_commands
from raftkv.cli.output import escape_bytes
from raftkv.client.encoding import build_key_path
from raftkv.errors import NoQuorum, Outcome, TimedOut
from tests.support.api.node import RestNode
from tests.support.cli.faults import (
    CLOSE_BEFORE_EXECUTING,
    DEAD_URL,
    GARBAGE,
    HANG,
    TRUNCATE_RESPONSE,
    Fault,
    FaultyNode,
    StartNode,
    build_proxy_response,
)
from tests.support.cli.run_commands import run, run_at
from tests.support.scale import examples

NO_LEADER = NoQuorum("no leader")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("value", [b"", b"text", b"line\n", bytes(range(256)), b"\r\n\0"], ids=len)
def test_get_returns_exact_bytes_that_put_read_from_stdin(node: RestNode, value: bytes) -> None:
    assert run(node, "put", "k", "-", stdin=value).exit_code == 0
    for options in ((), ("--consistency", "stale")):
        result = run(node, "get", "k", *options)
        assert (result.exit_code, result.stdout_bytes) == (0, value)


def test_consistency_options_are_sent_as_query_parameters(start_node: StartNode) -> None:
    options = ("--consistency", "stale", "--max-staleness", "500ms", "--min-revision", "1")
    node = start_node()
    node.store.put(b"k", b"v", None)
    for command in (("get", "k"), ("get", "k", "--output", "json"), ("list",)):
        assert run_at(node.url, *command, *options).exit_code == 0
        for part in ("consistency=stale", "max_staleness=500ms", "min_revision=1"):
            assert part in node.requests[-1]
        assert run_at(node.url, *command, "--consistency", "lease").exit_code == 0
        assert "consistency=lease" in node.requests[-1]
    rejected = run_at(node.url, "get", "k", "--max-staleness", "1s")
    assert (rejected.exit_code, "--consistency stale" in rejected.output) == (2, True)


@pytest.mark.parametrize(
    "fault",
    [
        CLOSE_BEFORE_EXECUTING,
        TRUNCATE_RESPONSE,
        GARBAGE,
        HANG,
        NO_LEADER,
        build_proxy_response(502, b"?"),
        TimedOut("late", outcome=Outcome.UNKNOWN),
    ],
    ids=str,
)
def test_get_fails_over_to_next_endpoint_after_node_fault(start_node: StartNode, fault: Fault) -> None:
    faulty = start_node(fault)
    healthy = start_node()
    healthy.store.put(b"k", b"v", None)
    result = run_at(f"{DEAD_URL},{faulty.url},{healthy.url}", "get", "k", "--timeout", "4s")
    assert (result.exit_code, result.stdout) == (0, "v")


def test_get_of_missing_key_exits_1_without_trying_another_node(start_node: StartNode) -> None:
    first = start_node()
    second = start_node()
    result = run_at(f"{first.url},{second.url}", "get", "no/such")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == "Error: there is no key no/such\n"
    assert second.requests == [], "it would not be there either"


def test_get_and_list_exit_4_without_quorum(start_node: StartNode) -> None:
    node = start_node(NO_LEADER)
    assert run_at(node.url, "get", "k", "--timeout", "300ms").exit_code == 4
    assert run_at(node.url, "list", "--timeout", "300ms").exit_code == 4


def test_get_json_output_contains_base64_value_and_metadata(node: RestNode) -> None:
    for value in (b"", b"\xff"):
        node.store.put(b"k", value, None)
    assert json.loads(run(node, "get", "k", "--output", "json").stdout) == {
        **{"key": "k", "value_base64": "/w==", "create_revision": 1, "mod_revision": 2, "version": 2},
        **{"lease": None, "content_type": None},
    }


def test_delete_prints_revision_for_existing_key_and_exits_0_for_missing_key(node: RestNode) -> None:
    node.store.put(b"k", b"v", None)
    assert run(node, "delete", "k").stdout == "deleted k (revision 2)\n"
    again = run(node, "delete", "k")
    assert (again.exit_code, again.stdout) == (0, "there was no key k\n")


@pytest.fixture
def full(start_node: StartNode) -> FaultyNode:
    node = start_node()
    for number in range(250):
        node.store.put(b"k%03d" % number, b"v%d" % number, None)
    return node


def test_list_fetches_all_pages_of_prefix(full: FaultyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.cli.data.kv.PAGE_SIZE", 100)
    full.store.put(b"other", b"", None)
    assert run_at(full.url, "list", "k").stdout == "".join(f"k{n:03}\tv{n}\n" for n in range(250))
    assert len(full.requests) == 3
    entries = json.loads(run_at(full.url, "list", "k", "--limit", "230", "--output", "json").stdout)
    assert [entry["value"] for entry in entries] == [f"v{n}" for n in range(230)]


def test_list_limit_caps_output_and_is_sent_in_single_request(full: FaultyNode) -> None:
    lines = run_at(full.url, "list", "--limit", "120", "--keys-only", "--reverse").stdout.split()
    assert lines == [f"k{n:03}" for n in range(249, 129, -1)]
    (request,) = full.requests
    assert "limit=120" in request


@pytest.mark.parametrize("count", [0, 1, 2])
def test_list_json_output_is_single_array(node: RestNode, count: int) -> None:
    keys = [f"k{number}" for number in range(count)]
    for key in keys:
        node.store.put(key.encode(), b"v", None)
    assert [item["key"] for item in json.loads(run(node, "list", "--output", "json").stdout)] == keys


def test_list_escapes_control_characters_in_keys_and_values(node: RestNode) -> None:
    node.store.put(b"a\nb", b"1\t2\x1b[31m\xff\\", None)
    assert run(node, "list").stdout == "a\\nb\t1\\t2\\x1b[31m\\xff\\\\\n"


def test_list_prints_truncated_table_on_terminal(full: FaultyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_commands, "is_stdout_terminal", lambda: True)
    monkeypatch.setattr("raftkv.cli.output.is_stdout_terminal", lambda: True)
    monkeypatch.setattr(kv_commands, "MAX_TERMINAL_ITEMS", 3)
    result = run_at(full.url, "list")
    head, _, _, last = (line.split() for line in result.stdout.splitlines())
    assert (head, last) == (["KEY", "VALUE", "REVISION", "VERSION"], ["k002", "v2", "3", "1"])
    assert "and more" in result.stderr


def test_list_accepts_non_utf8_prefix(node: RestNode) -> None:
    for key in (b"\xff1", b"a"):
        node.store.put(key, b"", None)
    assert run(node, "list", "\udcff", "--keys-only").stdout == "\\xff1\n"


@given(st.binary(max_size=40))
@examples(300)
def test_escape_bytes_output_is_printable_and_reversible_if_ascii(raw: bytes) -> None:
    line = escape_bytes(raw)
    assert line.isprintable()
    unescaped = line.encode().decode("unicode_escape").encode("latin-1") if line.isascii() else raw
    assert unescaped == raw


@pytest.mark.parametrize(
    ("key", "path"),
    [
        (b"a/b", "/v1/kv/a/b"),
        (b"a b?c#d%e", "/v1/kv/a%20b%3Fc%23d%25e"),
        (b"\xff\0", "/v1/kv/%FF%00"),
        ("é".encode(), "/v1/kv/%C3%A9"),
        (b"-._~", "/v1/kv/-._~"),
        (b"//", "/v1/kv///"),
    ],
)
def test_key_path_percent_encodes_special_bytes_but_not_slashes(key: bytes, path: str) -> None:
    assert build_key_path(key) == path
