"""Tests for ``txn`` and ``batch``, and for the key-value commands' revision, lease and prefix options.

The commands run against the real REST handlers.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv.cli.output import ExitCode
from raftkv.errors import PermissionDenied
from raftkv.state_machine.commands.cost import OPERATION_COST, RANGE_COST
from tests.support.api.node import RestNode
from tests.support.cli.faults import StartNode, build_node_response
from tests.support.cli.run_commands import run, run_at

SWAP_TXN = {"if": [{"key": "k", "value": "old"}], "then": [{"put": {"key": "k", "value": "new"}}]}


@pytest.mark.slow
def test_txn_exits_0_for_then_branch_and_1_for_else_branch(node: RestNode, tmp_path: Path) -> None:
    file = tmp_path / "swap.json"
    file.write_text(json.dumps({**SWAP_TXN, "else": [{"get": {"key": "k"}}, {"get": {"prefix": "none"}}]}))
    assert run(node, "put", "k", "older").exit_code == 0
    else_result = run(node, "txn", str(file))
    assert else_result.stdout == "applied 'else' (revision 1)\nget: 1 found\n  k\tolder\nget: 0 found\n"
    assert else_result.exit_code == 1, "a script must see that it was the other branch"

    assert run(node, "put", "k", "old").exit_code == 0
    then_result = run(node, "txn", "-", "--output", "json", stdin=file.read_bytes())
    assert then_result.exit_code == 0
    results = [{"put": {"revision": 3, "version": 3, "created": False}}]
    assert json.loads(then_result.stdout) == {"revision": 3, "succeeded": True, "results": results}


@pytest.mark.parametrize(("command", "exit_code"), [("txn", 0), ("batch", 3)])
def test_response_without_results_prints_reason_and_exits_3_for_batch_but_not_txn(
    start_node: StartNode, command: str, exit_code: int
) -> None:
    response = {"revision": 7, "succeeded": True, "results": None, "detail": "the results were too large"}
    node = start_node(build_node_response(response))
    result = run_at(node.url, command, "-", stdin="{}")
    assert (result.exit_code, result.stderr) == (exit_code, "the results were too large\n")
    assert "revision 7" in result.stdout


def test_batch_prints_each_result_and_exits_1_if_any_operation_fails(node: RestNode) -> None:
    operations = [
        {"put": {"key": "a", "value": "1"}},
        {"increment": {"key": "a", "by": 4}},
        {"txn": {"if": [{"key": "none", "target": "exists"}], "else": [{"get": {"key": "a"}}]}},
        {"delete": {"prefix": "b"}},
    ]
    result = run(node, "batch", "-", stdin=json.dumps({"ops": operations}))
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        "put: created (version 1)",
        "increment: now 5",
        "txn: applied 'else'",
        "  get: 1 found",
        "    a\t5",
        "delete: 0 deleted",
        "revision 2",
    ]
    operations = [{"put": {"key": "text", "value": "x"}}, {"increment": {"key": "text"}}]
    failed = run(node, "batch", "-", stdin=json.dumps({"ops": operations}))
    assert failed.exit_code == 1
    assert "error: the stored value isn't an integer (key 'text'). An integer has" in failed.stdout


ADVICE = (
    ". An integer has no space or line break, such as echo adds: if the value has one, put it again without"
)


def test_counter_with_line_break_fails_with_likely_cause_but_not_its_value(node: RestNode) -> None:
    run(node, "put", "stock", "-", stdin="4711\n")
    for _ in ("first attempt", "retry, from the stored result"):
        failed = run(node, "increment", "stock", "--idempotency-key", "once")
        assert failed.stderr == f"Error: the stored value isn't an integer (key 'stock'){ADVICE}\n"
    run(node, "put", "stock", "4711")
    assert run(node, "increment", "stock").stdout == "4712\n"


@pytest.mark.parametrize("command", ["txn", "batch"])
def test_syntax_error_names_its_line_and_column(node: RestNode, command: str) -> None:
    failed = run(node, command, "-", stdin='{\n  "then": [\n    {"get" {"key": "k"}}]}')
    assert (failed.exit_code, "isn't JSON (line 3, column 12: Expecting ':'" in failed.stderr) == (2, True)


@pytest.mark.parametrize("command", ["txn", "batch"])
@pytest.mark.parametrize(("number", "column"), [("NaN", 35), ("Infinity", 35), ("-Infinity", 36)])
def test_number_that_only_python_accepts_names_its_line(
    node: RestNode, command: str, number: str, column: int
) -> None:
    field = "then" if command == "txn" else "ops"
    text = f'\n{{"{field}": [\n{{"put": {{"key": "äö NaN", "value": {number}}}}}]}}'
    failed = run(node, command, "-", stdin=text)
    assert f"isn't JSON (line 3, column {column + 1}: " in failed.stderr
    assert (failed.exit_code, "JSON has no NaN or Infinity" in failed.stderr) == (2, True)


@pytest.mark.parametrize(("text", "is_comment"), [('{"then": [] // none\n}', True), ('{"//": []}', False)])
def test_comment_in_file_is_named_as_the_cause(node: RestNode, text: str, is_comment: bool) -> None:
    failed = run(node, "txn", "-", stdin=text)
    assert (failed.exit_code, "JSON has no comments" in failed.stderr) == (2, is_comment)


@pytest.mark.parametrize(
    ("keys", "says"),
    [
        (["text", "text"], f"the stored value isn't an integer (key 'text'){ADVICE}"),
        (["large"], "the sum is beyond 64 bits (key 'large')"),
        (["a", "text"], f"the stored value isn't an integer (one of the keys 'a', 'text'){ADVICE}"),
        (
            [*"abcde", "text"],
            f"the stored value isn't an integer (one of the keys 'a', 'b', 'c', 'd', 'e', ...){ADVICE}",
        ),
    ],
)
def test_failed_increment_error_names_keys_that_may_have_caused_it(
    node: RestNode, keys: list[str], says: str
) -> None:
    run(node, "put", "text", "x")
    run(node, "put", "large", str(2**63 - 1))
    increments = [{"increment": {"key": key}} for key in keys]
    document = {"then": [{"put": {"key": "other", "value": ""}}, {"txn": {"then": increments}}]}
    failed = run(node, "txn", "-", stdin=json.dumps(document))
    assert (failed.exit_code, failed.stderr) == (1, f"Error: {says}\n")


def test_invalid_json_is_usage_error_for_txn_and_batch(node: RestNode) -> None:
    for command in ("txn", "batch"):
        result = run(node, command, "-", stdin="{")
        assert (result.exit_code, result.stdout) == (2, "")
        assert "isn't JSON" in result.stderr


def test_repeated_field_is_usage_error_for_txn_and_batch(node: RestNode) -> None:
    puts = '[{"put": {"key": "a", "value": "1"}}]'
    for command, field in (("txn", "then"), ("batch", "ops")):
        result = run(node, command, "-", stdin=f'{{"{field}": [], "{field}": {puts}}}')
        assert (result.exit_code, result.stdout) == (2, "")
        assert "occurs twice" in result.stderr
    assert node.store.get_row(b"a") is None


def test_put_attaches_new_or_existing_lease_and_rejects_unknown_lease(node: RestNode) -> None:
    assert run(node, "put", "k", "v", "--ttl", "30s").stdout == "created k (revision 1, version 1, lease 1)\n"
    assert run(node, "put", "k2", "v", "--lease", "1").exit_code == 0
    assert node.store.list_leased_keys(1) == [b"k", b"k2"]
    assert run(node, "put", "k", "v", "--ttl", "1s", "--lease", "1").exit_code == 2
    rejected = run(node, "put", "k", "v", "--lease", "9")
    assert (rejected.exit_code, rejected.stderr) == (
        1,
        "Error: there is no lease 9; it may have expired or been revoked\n",
    )


def test_revision_option_makes_get_and_list_read_past_state(node: RestNode) -> None:
    for value in ("1", "2"):
        run(node, "put", "k", value)
    run(node, "put", "l", "")
    assert run(node, "get", "k", "--revision", "1").stdout == "1"
    assert json.loads(run(node, "get", "k", "--revision", "1", "--output", "json").stdout)["version"] == 1
    assert run(node, "list", "--revision", "2").stdout == "k\t2\n"
    assert run(node, "list", "--revision", "2", "--count").stdout == "1\n"
    assert "revision 9" in run(node, "get", "k", "--revision", "9").stderr


def test_list_with_delimiter_sorts_common_prefixes_among_keys(node: RestNode) -> None:
    for key in ("a", "b/1", "b/2", "c", "d/1"):
        run(node, "put", key, "v")
    assert run(node, "list", "--delimiter", "/").stdout == "a\tv\nb/\nc\tv\nd/\n"
    assert run(node, "list", "--delimiter", "/", "--reverse", "--keys-only").stdout == "d/\nc\nb/\na\n"
    assert run(node, "list", "--delimiter", "/", "--limit", "2").stdout == "a\tv\nb/\n"
    assert run(node, "list", "b/", "--delimiter", "/").stdout == "b/1\tv\nb/2\tv\n"
    entries = json.loads(run(node, "list", "--delimiter", "/", "--output", "json").stdout)
    assert entries[1] == {"prefix": "b/"}
    assert run(node, "list", "b/", "--count").stdout == "2\n"
    assert json.loads(run(node, "list", "--count", "--output", "json").stdout) == {"count": 5, "revision": 5}


def test_prefix_delete_removes_matching_keys_and_rejects_empty_prefix(node: RestNode) -> None:
    for key in ("a/1", "a/2", "b"):
        run(node, "put", key, "v")
    assert run(node, "delete", "a/", "--prefix").stdout == "deleted 2 keys (revision 4)\n"
    assert (
        run(node, "delete", "b", "--prefix", "--output", "json").stdout == '{"deleted": 1, "revision": 5}\n'
    )
    assert run(node, "list").stdout == ""
    assert run(node, "delete", "", "--prefix").exit_code == 2, "not all of them by an empty variable"


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("steps", "options", "revision"),
    [(30, (), 6), (29, (), 8), (30, ("--ttl", "1h"), 8)],
    ids=["at once", "too many", "too many with leases"],
)
def test_prefix_delete_is_idempotent_and_uses_batches_over_work_limit(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, steps: int, options: tuple[str, ...], revision: int
) -> None:
    monkeypatch.setattr("raftkv.cli.data.kv.DELETE_PAGE_SIZE", 2)
    node.service.machine.work_limit = OPERATION_COST + RANGE_COST + steps
    for number in range(5):
        run(node, "put", f"a/{number}", "v", *options)
    for _ in range(2):
        result = run(node, "delete", "a/", "--prefix", "--idempotency-key", "key")
        assert result.stdout == f"deleted 5 keys (revision {revision})\n"
        run(node, "put", "a/new", "v")
    assert node.store.revision == revision + 2, "each step is done once"


def test_prefix_delete_advances_progress_bar_per_batch(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    progress: list[int | None] = []

    @contextmanager
    def bar(unit: str, total: int | None, output: str) -> Iterator[Callable[[int], None]]:
        progress.append(total)
        yield progress.append

    monkeypatch.setattr("raftkv.cli.data.kv.show_progress_bar", bar)
    monkeypatch.setattr("raftkv.cli.data.kv.DELETE_PAGE_SIZE", 2)
    node.service.machine.work_limit = OPERATION_COST + RANGE_COST + 29
    node.store.apply_writes([(b"a/%d" % number, b"v", None) for number in range(5)])
    run(node, "delete", "a/", "--prefix")
    assert progress == [5, 2, 2, 1]


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.cli.data.kv.DELETE_PAGE_SIZE", 2)
    monkeypatch.setattr("raftkv.cli.data.kv.DELETE_PAGING_THRESHOLD", 4)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("new_count", [1, 5])
@pytest.mark.parametrize(("count", "revision"), [(4, 5), (5, 8)])
def test_large_prefix_is_deleted_in_pages_and_repetition_spares_new_keys(
    node: RestNode, count: int, revision: int, new_count: int
) -> None:
    for key_count in (count, new_count):
        node.store.apply_writes([(b"a/%d" % number, b"v", None) for number in range(key_count)])
        result = run(node, "delete", "a/", "--prefix", "--idempotency-key", "key")
        assert result.stdout == f"deleted {count} keys (revision {revision})\n"
        assert ("starting at revision 6" in result.stderr) == (count == 5)
    assert len(node.store) == new_count


@pytest.mark.usefixtures("small_pages")
def test_prefix_delete_that_fails_halfway_reports_progress_and_unknown_outcome(node: RestNode) -> None:
    node.store.apply_writes([(b"a/%d" % number, b"v", None) for number in range(5)])
    run(node, "put", "other", "v", "--idempotency-key", "key/2")
    result = run(node, "delete", "a/", "--prefix", "--idempotency-key", "key")
    assert "at least 2 keys, starting at revision 7" in result.stderr
    assert result.exit_code == ExitCode.UNKNOWN


@pytest.mark.usefixtures("small_pages")
def test_prefix_delete_uses_one_request_if_counting_is_denied(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object, **__: object) -> None:
        raise PermissionDenied("no read permission")

    monkeypatch.setattr("raftkv.Client.page", deny)
    node.store.apply_writes([(b"a/%d" % number, b"v", None) for number in range(5)])
    assert run(node, "delete", "a/", "--prefix").stdout == "deleted 5 keys (revision 6)\n"
