"""Tests that users' text is escaped exactly once, on a terminal and in a pipe."""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv import Permission
from raftkv.api.stats import request_stats
from raftkv.cli import main
from raftkv.cli.output import escape_bytes, escape_message, escape_text, quote_for_shell
from raftkv.protocol.schedules import build_run_key
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.history import HistoryStore
from tests.support.cli.shell import CliShell
from tests.support.virtual_time import MemoryLoop

# It sets a terminal's title, reverses the text after it, and forges a line. click strips none of this.
TEXT = "é\x1b]0;x\x07\x9b\u202e\nforged\\"
ESCAPED = r"é\x1b]0;x\x07\xc2\x9b\xe2\x80\xae\nforged\\"
COLORS = re.compile(r"\x1b\[[\d;]*m")


@pytest.fixture(params=["terminal", "pipe"])
def shell(
    request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[CliShell]:
    terminal = "<stdout>" if request.param == "terminal" else None
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda stream: stream.name == terminal)
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=False)) as store:
        yield CliShell(store)


def run(shell: CliShell, line: str, stdin: str | None = None) -> Result:
    """Run a command, in whose arguments ``@`` stands for ``TEXT``."""
    arguments = [word.replace("@", TEXT) for word in line.split()]
    environment = {"RAFTKV_ENDPOINTS": shell.url, "RAFTKV_TOKEN": ROOT_TOKEN, "COLUMNS": "1000"}
    return CliRunner().invoke(main, arguments, env=environment, input=stdin, catch_exceptions=False)


def check(shell: CliShell, *lines: str, stdin: str | None = None, shows: str = r"é\x1b]0;x") -> None:
    """Check that each command shows the text, with no raw control character and no escaped escape."""
    wrong = {}
    for line in lines:
        output = COLORS.sub("", run(shell, line, stdin).output)
        is_safe = output.replace("\n", "").replace("\t", "").isprintable() and "\x07\\" not in output
        has_forged_line = re.search(r"\\(xae|u202e)\n", output)
        if shows not in output or not is_safe or has_forged_line or r"\\x1b" in output:
            wrong[line] = output
    assert not wrong


@pytest.mark.mostly_slow
def test_keys_and_values(shell: CliShell) -> None:
    check(shell, "put @/k @", "put @/t v --ttl 1h", "touch @/t", shows=ESCAPED)
    check(shell, "list", "list --delimiter /", "du", "watch --prefix @ --from 1 --limit 1", shows=ESCAPED)
    check(shell, "top", "slow", "delete @/t", "delete @/t", "touch @", "get @", "get @/", "list @*")
    check(shell, "increment @/k")
    check(shell, "delete @/k --if-revision 99 --dry-run", "export --prefix @x --format yaml")
    check(shell, "txn -", stdin=json.dumps({"then": [{"get": {"key": f"{TEXT}/k"}}]}), shows=ESCAPED)
    check(shell, "batch -", stdin=json.dumps({"ops": [{"increment": {"key": f"{TEXT}/k"}}]}))
    check(shell, "txn -", "batch -", stdin=json.dumps({TEXT: 1}))


@pytest.mark.slow
def test_history(shell: CliShell, tmp_path: Path) -> None:
    source = tmp_path / "settings.json"
    one_line = TEXT.replace("\n", "")  # a diff shows each line of a value by itself
    source.write_text(json.dumps({TEXT: one_line}))
    revision = json.loads(run(shell, "put first 1 --output json").stdout)["revision"]
    check(shell, f"sync @/ {source} --message {one_line} --yes --show-values")
    run(shell, "put @/k @")
    run(shell, "delete @/k")
    check(shell, "history @/k", "history --prefix @/", "history --prefix @/ --deleted", "history @")
    check(shell, f"diff --prefix @/ --from {revision}", f"rollback --prefix @/ --to {revision} --yes")
    check(shell, "purge @/k", "purge @", f"sync a/ {tmp_path}/@.json")


@pytest.mark.mostly_slow
def test_leases_locks_and_services(shell: CliShell) -> None:
    with shell.client() as client:
        lease = client.grant(600).lease
        client.put(TEXT, "v", lease=lease)
        client.locks.acquire(TEXT, lease, value=TEXT)
        client.elections.acquire(TEXT, lease, value=TEXT)
        client.add_instance(TEXT, TEXT, id=TEXT, meta={"a": "\x9b\n"}, lease=lease)
    check(shell, f"lease get {lease}", "lock @ --show", "lock @x --show", shows=ESCAPED)
    check(shell, "lock @ --wait 0 -- true", "election leader @", "election observe @ --limit 1")
    check(shell, f"election proclaim @ @ --lease {lease}", f"election resign @ --lease {lease}")
    check(shell, "service list", "service list @", "service watch @ --limit 1", shows=ESCAPED)
    check(shell, "service list @", shows=r'{"a": "\xc2\x9b\n"}')
    check(shell, "service remove @ @", "service remove @ @", "partitions @")
    with shell.client() as client, client.partitions("jobs", 1, value=TEXT) as partitions:
        next(partitions.rounds())
        check(
            shell, "partitions jobs", "partitions jobs k", "partitions jobs --watch --limit 1", shows=ESCAPED
        )
    assert run(shell, "service list [/bold]").exit_code == 0


@pytest.mark.mostly_slow
def test_queues_and_schedules(shell: CliShell) -> None:
    with shell.client() as client:
        queue = client.queue(TEXT, max_attempts=1)
        queue.put({"task": TEXT, "args": [TEXT], "kwargs": {}}, id="job")
        job = queue.get()
        assert job is not None
        job.give_up(TEXT)
        queue.put(TEXT)
        client.put(f"schedules/{{{TEXT}x}}/state", {"cron": TEXT, "timezone": "UTC", "last": 0, "runs": 0})
    check(shell, "cron --list", shows=ESCAPED)
    check(shell, "queue list", "queue jobs @", "queue show @ job", "queue failed @", "queue list @")
    check(shell, "queue show @ none", "queue pause @", "queue resume @")
    check(
        shell, "queue retry @x none", "cron @ --show", "cron @ --trigger", "cron @ --delete", "cron pause @"
    )


def test_runs_of_schedule(shell: CliShell) -> None:
    now = "2026-01-01T00:00:00Z"
    record = {"due": now, "started": now, "ended": now, "attempt": 1, "status": "failed"}
    with shell.client() as client:
        client.put("schedules/{s}/state", {"cron": "* * * * *", "timezone": "UTC", "last": 0, "runs": 1})
        client.put(
            f"schedules/{{s}}/{build_run_key(1)}",
            record | dict.fromkeys(("process", "error", "task", "task_id"), TEXT) | {"status": "enqueued"},
        )
    check(shell, "cron s --show", "cron --list", shows=ESCAPED)


def test_pinned_keys(command_loop: MemoryLoop, tmp_path: Path) -> None:
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=True, is_joined=False)) as store:
        shell = CliShell(store)
        run(shell, "put @ v --ttl 1h")
        check(shell, "shards pins", shows=ESCAPED)


def test_accounts(shell: CliShell) -> None:
    with shell.client() as client:
        client.roles.set("reader", [Permission(("read",), key=TEXT)])
        client.users.set("ann", roles=["reader"])
        client.tokens.create("ann", description=TEXT)
    check(shell, "role list", "role grant reader write:@", "token list", shows=ESCAPED)
    check(shell, "role revoke reader watch:@", "role delete @", "role set @", "token delete @")
    check(shell, "user set @", "user set ann --role @", "user delete @", "token create @")


def test_usage_errors(shell: CliShell) -> None:
    check(
        shell,
        "@",
        "put k v --ttl @",
        "list --limit @",
        "txn @",
        "queue cancel q a @",
        "queue retry q @",
        "import keys @",
    )


def test_values_and_json_stay_as_they_are(shell: CliShell) -> None:
    run(shell, "put k @")
    assert run(shell, "get k").stdout == TEXT
    assert json.loads(run(shell, "list --output json").stdout)[0]["value"] == TEXT
    assert json.loads(run(shell, "export").stdout.splitlines()[-1])["value"] == TEXT


def test_escapes() -> None:
    assert escape_text(TEXT) == escape_bytes(TEXT.encode()) == ESCAPED
    assert escape_bytes(b"\xff\r\t\x7f ok") == r"\xff\r\t\x7f ok"
    assert escape_text("\ud800") == r"\xed\xa0\x80"
    assert escape_message(f"{ESCAPED}\n\x07") == f"{ESCAPED}\n\\x07"


@pytest.mark.parametrize(
    ("argument", "quoted"),
    [(b"a/b", "a/b"), (b"a\\ b", r"'a\ b'"), (b"it's\n\xff\\", r"$'it\'s\n\xff\\'")],
)
def test_suggested_command_has_the_exact_key(argument: bytes, quoted: str) -> None:
    assert quote_for_shell(argument) == quoted
