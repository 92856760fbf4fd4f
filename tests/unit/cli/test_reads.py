"""``get`` and ``list``: exact bytes, all pages, and any endpoint that can answer."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.data import kv as kv_commands
from raftkv.cli.output import escape_bytes
from raftkv.client.encoding import build_key_path
from raftkv.errors import NoQuorum, Outcome, TimedOut
from tests.support.api.node import RestNode
from tests.support.cli.faults import CUT, DEAD_URL, GARBAGE, HALF, HANG, Fault, FaultyNode, StartNode, page
from tests.support.cli.run_commands import run, run_at
from tests.support.scale import examples

NO_LEADER = NoQuorum("no leader")


@pytest.mark.parametrize("value", [b"", b"text", b"line\n", bytes(range(256)), b"\r\n\0"], ids=len)
def test_put_from_a_pipe_and_get_are_exact(node: RestNode, value: bytes) -> None:
    assert run(node, "put", "k", "-", stdin=value).exit_code == 0
    for options in ((), ("--consistency", "stale")):
        result = run(node, "get", "k", *options)
        assert (result.exit_code, result.stdout_bytes) == (0, value)


def test_how_fresh_an_answer_must_be_is_passed_on(start_node: StartNode) -> None:
    options = ("--consistency", "stale", "--max-staleness", "500ms", "--min-revision", "1")
    node = start_node()
    node.store.put(b"k", b"v", None)
    for command in (("get", "k"), ("get", "k", "--output", "json"), ("list",)):
        assert run_at(node.url, *command, *options).exit_code == 0
        for part in ("consistency=stale", "max_staleness=500ms", "min_revision=1"):
            assert part in node.requests[-1]
        assert run_at(node.url, *command, "--consistency", "lease").exit_code == 0
        assert "consistency=lease" in node.requests[-1]
    refused = run_at(node.url, "get", "k", "--max-staleness", "1s")
    assert (refused.exit_code, "--consistency stale" in refused.output) == (2, True)


@pytest.mark.parametrize(
    "fault",
    [CUT, HALF, GARBAGE, HANG, NO_LEADER, page(502, b"?"), TimedOut("late", outcome=Outcome.UNKNOWN)],
    ids=str,
)
def test_reads_go_on_after_any_failure(start_node: StartNode, fault: Fault) -> None:
    one = start_node(fault)
    two = start_node()
    two.store.put(b"k", b"v", None)
    result = run_at(f"{DEAD_URL},{one.url},{two.url}", "get", "k", "--timeout", "4s")
    assert (result.exit_code, result.stdout) == (0, "v")


def test_a_missing_key_is_1_with_one_line_on_stderr(start_node: StartNode) -> None:
    one = start_node()
    two = start_node()
    result = run_at(f"{one.url},{two.url}", "get", "no/such")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == "Error: there is no key no/such\n"
    assert two.requests == [], "it would not be there either"


def test_no_quorum_is_4(start_node: StartNode) -> None:
    node = start_node(NO_LEADER)
    assert run_at(node.url, "get", "k", "--timeout", "300ms").exit_code == 4
    assert run_at(node.url, "list", "--timeout", "300ms").exit_code == 4


def test_json_is_the_envelope(node: RestNode) -> None:
    for value in (b"", b"\xff"):
        node.store.put(b"k", value, None)
    assert json.loads(run(node, "get", "k", "--output", "json").stdout) == {
        **{"key": "k", "value_base64": "/w==", "create_revision": 1, "mod_revision": 2, "version": 2},
        **{"lease": None, "content_type": None},
    }


def test_delete(node: RestNode) -> None:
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


def test_list_follows_the_cursor_to_the_end(full: FaultyNode) -> None:
    full.store.put(b"other", b"", None)
    assert run_at(full.url, "list", "k").stdout == "".join(f"k{n:03}\tv{n}\n" for n in range(250))
    assert len(full.requests) == 3


def test_list_takes_no_more_than_the_limit(full: FaultyNode) -> None:
    lines = run_at(full.url, "list", "--limit", "120", "--keys-only", "--reverse").stdout.split()
    assert lines == [f"k{n:03}" for n in range(249, 129, -1)]
    (request,) = full.requests
    assert "limit=120" in request


@pytest.mark.parametrize("count", [0, 1, 2])
def test_list_as_json_is_one_array(node: RestNode, count: int) -> None:
    keys = [f"k{number}" for number in range(count)]
    for key in keys:
        node.store.put(key.encode(), b"v", None)
    assert [item["key"] for item in json.loads(run(node, "list", "--output", "json").stdout)] == keys


def test_plain_lines_cannot_be_broken_by_what_is_in_them(node: RestNode) -> None:
    node.store.put(b"a\nb", b"1\t2\x1b[31m\xff\\", None)
    assert run(node, "list").stdout == "a\\nb\t1\\t2\\x1b[31m\\xff\\\\\n"


def test_a_table_on_a_terminal(full: FaultyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_commands, "is_stdout_terminal", lambda: True)
    monkeypatch.setattr("raftkv.cli.output.is_stdout_terminal", lambda: True)
    monkeypatch.setattr(kv_commands, "MAX_TERMINAL_ITEMS", 3)
    result = run_at(full.url, "list")
    head, _, _, last = (line.split() for line in result.stdout.splitlines())
    assert (head, last) == (["KEY", "VALUE", "REVISION", "VERSION"], ["k002", "v2", "3", "1"])
    assert "and more" in result.stderr


def test_a_prefix_may_be_any_bytes(node: RestNode) -> None:
    for key in (b"\xff1", b"a"):
        node.store.put(key, b"", None)
    assert run(node, "list", "\udcff", "--keys-only").stdout == "\\xff1\n"


@given(st.binary(max_size=40))
@examples(300)
def test_printable_is_one_line_and_can_be_told_back(raw: bytes) -> None:
    line = escape_bytes(raw)
    assert line.isprintable()
    back = line.encode().decode("unicode_escape").encode("latin-1") if line.isascii() else raw
    assert back == raw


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
def test_keys_in_the_path(key: bytes, path: str) -> None:
    assert build_key_path(key) == path
