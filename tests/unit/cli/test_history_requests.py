"""Tests that ``diff``, ``history`` and ``rollback`` read pages, and no more than they show."""

import difflib
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv import Delete, Item, Put, Txn
from raftkv.archive import steps
from raftkv.base.timestamps import format_rfc3339
from raftkv.cli.data import changes, value_diff
from raftkv.cli.data.changes import SYNC_MESSAGE_TYPE
from raftkv.client.calls.history import AsyncHistory
from raftkv.database.history.reading import HistoryReader
from tests.support.api.history import HistoryStore
from tests.support.cli.shell import CliShell
from tests.support.virtual_time import MemoryLoop

pytestmark = pytest.mark.slow


@pytest.fixture(params=["single", "sharded"])
def shell(request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path) -> Iterator[CliShell]:
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        store.move("g2")
        yield CliShell(store)


@pytest.fixture
def results(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Any]]:
    """The keys whose ``versions`` the nodes have read, and the entries of the pages that were received."""
    results: dict[str, list[Any]] = {"versions": [], "diff": [], "deleted": []}
    iter_pages = AsyncHistory._iter_pages
    read_key_changes = HistoryReader.read_key_changes

    async def record_pages(self: AsyncHistory, *arguments: Any) -> Any:
        async for page in iter_pages(self, *arguments):
            results["diff"] += page.get("changes", ())
            results["deleted"] += page.get("keys", ())
            yield page

    async def record_key(self: HistoryReader, query: Any, deadline: float) -> Any:
        results["versions"].append(query.key)
        return await read_key_changes(self, query, deadline)

    monkeypatch.setattr(AsyncHistory, "_iter_pages", record_pages)
    monkeypatch.setattr(HistoryReader, "read_key_changes", record_key)
    return results


def write(shell: CliShell, *operations: Put | Delete) -> str:
    """Apply a transaction, and return its time."""
    shell.store.now_ms += 1000
    with shell.client() as client:
        client.commit(Txn(then=operations))
    return format_rfc3339(shell.store.now_ms)


def write_random_history(shell: CliShell, random: Random, count: int) -> str:
    keys = [f"{{k}}/{name}" for name in ("a", "b", "c/d", "c/e", "f/g/h", "i")]
    for _ in range(count):
        operations: list[Put | Delete] = [
            Put(key, random.choice("xyz") * 50) if random.random() < 0.7 else Delete(key)
            for key in random.sample(keys, random.randint(1, 3))
        ]
        if random.random() < 0.6:
            folder = random.choice(("{k}/", "{k}/c/", "{k}/f/g/"))
            operations.append(Put(folder, random.choice(("one", "two")), SYNC_MESSAGE_TYPE))
        time = write(shell, *operations)
        if random.random() < 0.1:
            shell.store.move(random.choice(("g1", "g2")))
    return time


def ignore_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the versions out of diffs, so that the command reads each key's history."""

    async def add_nothing(*_: Any) -> None:
        pass

    monkeypatch.setattr(HistoryReader, "_add_changes_by_key", add_nothing)


@pytest.mark.parametrize("seed", range(4))
def test_diff_has_same_versions_and_messages_as_history_of_each_key(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    random = Random(seed)
    since = write_random_history(shell, random, 8)
    write_random_history(shell, random, (3, 8, 20, 50)[seed])
    commands = [
        f"diff --prefix {prefix} --from {since} --output json" for prefix in ("{k}/", "{k}/c/d", "''")
    ]

    def run_all() -> list[Any]:
        return [json.loads(shell.run(command).stdout) for command in commands]

    expected = run_all()
    assert any(version["message"] for change in expected[0] for version in change["versions"])
    for change in (ignore_versions, lambda patch: patch.setattr(steps, "PAGE_BYTES", 300)):
        with monkeypatch.context() as patch:
            change(patch)
            assert run_all() == expected


def test_diff_lists_only_versions_between_its_points_in_time(shell: CliShell) -> None:
    store = shell.store
    since = store.set("{k}", "1")
    store.set("{k}", None)
    store.move("g1")
    store.set("{k}", "2")
    until = store.set("{k}", None)
    store.set("{k}", "3")
    for limit, values in ((10, [None, "2", None]), (2, [None, "2"])):
        (change,) = store.fetch_all(
            "changes", "GET /v1/diff", prefix="", from_=since, to=until, versions=limit
        )
        assert [version["item"] and version["item"]["value"] for version in change["versions"]] == values
        assert {version["user"] for version in change["versions"]} == {"root"}
    assert "versions" not in store.fetch_all("changes", "GET /v1/diff", prefix="", from_=since)[0]
    assert store.request("GET /v1/diff", prefix="", from_=since, versions=1, keys_only=1).status == 400


def test_diff_reads_no_history_of_single_keys_or_folders(shell: CliShell, results: dict[str, Any]) -> None:
    keys = [f"{{k}}/{number}/profile" for number in range(60)]
    since = write(shell, *(Put(key, "old") for key in keys))
    write(shell, *(Put(key, "new") for key in keys[:30]))
    write(shell, *map(Delete, keys), Put("{k}/", "why", SYNC_MESSAGE_TYPE))
    output = shell.run(f"diff --prefix {{k}}/ --from {since}").stdout
    assert (output.count(" by root: why\n"), output.count(" by root\n")) == (61, 30)
    assert not results["versions"]


def test_history_of_prefix_reads_only_keys_that_it_may_show(shell: CliShell, results: dict[str, Any]) -> None:
    for batch in "ab":
        write(shell, *(Put(f"p{{k}}{batch}{number:02}", "x") for number in range(40)))
    write(shell, Put("p{other}", "x"))
    keys = [row[5] for row in shell.lines("history --prefix p --limit 3")[1:]]
    assert keys == ["p{other}", "p{k}b00", "p{k}b01"]
    assert len(set(results["versions"])) <= 5


@pytest.mark.parametrize("prefix", ["{k}/", "''"])
def test_long_history_of_prefix_reads_pages(shell: CliShell, results: dict[str, Any], prefix: str) -> None:
    for batch in range(10):
        write(shell, *(Put(f"{{k}}/{batch}{number}/profile", "x") for number in range(10)))
    write(shell, *(Delete(f"{{k}}/0{number}/profile") for number in range(10)))
    assert len(shell.lines(f"history --prefix {prefix} --limit 60")) == 61
    assert len(set(results["versions"])) <= 3


@pytest.mark.parametrize("seed", range(3))
def test_history_of_prefix_is_same_as_from_history_of_each_key(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(changes, "_MAX_SINGLY_READ_KEYS", 0)
    monkeypatch.setattr(changes, "_VERSIONS_PER_PAGE", 3)
    random = Random(seed)
    for number in range(5):
        write_random_history(shell, random, 4)
        write(shell, Put(f"other{number}", "x"))
        write_random_history(shell, random, random.randrange(1, 3))

    def run_all() -> list[str]:
        return [
            shell.run(f"history --prefix {prefix} --limit {limit} --output json").stdout
            for prefix in ("{k}/", "''")
            for limit in (1, 2, 4, 6, 10)
        ]

    by_page = run_all()
    ignore_versions(monkeypatch)
    assert run_all() == by_page


def test_history_of_deleted_keys_reads_only_up_to_given_limit(
    shell: CliShell, results: dict[str, Any]
) -> None:
    keys = [f"{{k}}/{number:03}" for number in range(110)]
    write(shell, *(Put(key, "x") for key in keys))
    write(shell, *map(Delete, keys))
    result = shell.run("history --deleted {k}/ --limit 2 --output json")
    assert [entry["key"] for entry in json.loads(result.stdout)] == keys[:2]
    assert "larger --limit" in result.stderr
    assert len(results["deleted"]) == 3
    for option in ("", "--limit 110"):
        result = shell.run(f"history --deleted {{k}}/ {option} --output json")
        assert (len(json.loads(result.stdout)), "--limit" in result.stderr) == (110, False)


def test_history_reads_messages_only_as_far_back_as_it_shows(
    shell: CliShell, results: dict[str, Any]
) -> None:
    for number in range(110):
        write(shell, Put("{k}/a", "x"), Put("{k}/", f"m{number}", SYNC_MESSAGE_TYPE))
    assert shell.lines("history {k}/a --limit 1")[1][-1] == "m109"
    assert results["versions"].count(b"{k}/") == len(shell.store.nodes)
    assert shell.lines("history {k}/a --limit 110")[-1][-1] == "m0"


def test_rollback_reads_only_values_that_it_shows(shell: CliShell, results: dict[str, Any]) -> None:
    keys = [f"{{k}}/{number:02}" for number in range(70)]
    since = write(shell, *(Put(key, "old") for key in keys))
    write(shell, *map(Delete, keys))
    command = f"rollback --prefix {{k}}/ --to {since}"
    assert shell.run(f"{command} --show-values", "n", code=1).stdout.count("+old") == 50
    assert sum("before" in change for change in results["diff"]) == 50
    results["diff"].clear()
    assert "restored 70 keys" in shell.run(f"{command} --yes").stdout
    assert len(results["diff"]) == 1


def compare(old: list[str], new: list[str]) -> list[str]:
    before, after = (Item("key", "\n".join(lines).encode(), 1, 1, 1) for lines in (old, new))
    return list(value_diff.iter_diff_lines(before, after))


def test_value_diff_is_unified_diff() -> None:
    random = Random(1)
    for _ in range(300):
        old = [str(random.randrange(30)) for _ in range(random.randint(1, 40))]
        new = [each for line in old for each in random.choice([[line]] * 9 + [[], [line, "x"]])] or ["y"]
        expected = list(difflib.unified_diff(old, new, lineterm=""))[3:]
        assert compare(old, new) == ["..." if line.startswith("@@") else line for line in expected]


def test_value_diff_shows_sizes_only_if_comparing_lines_is_too_much_work() -> None:
    random = Random(1)
    repeating = [str(random.randrange(150)) for _ in range(60_000)]
    lines = compare(repeating, [line if number % 50 else "x" for number, line in enumerate(repeating)])
    assert [line[:2] for line in lines] == ["-(", "+("]
    distinct = [str(number) for number in range(40_000)]
    lines = compare(distinct, [line if number != 20_000 else "x" for number, line in enumerate(distinct)])
    assert [line for line in lines if line[0] != " "] == ["-20000", "+x"]
