"""Tests that commands honor settings such as ``RAFTKV_DRY_RUN``, or refuse to change the store."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click
import pytest

from raftkv.cli.safety_settings import STORE_CHANGING_COMMANDS
from tests.support.api.history import HistoryStore
from tests.support.cli.contexts import ALL_CONTEXTS
from tests.support.cli.shell import CliShell
from tests.support.virtual_time import MemoryLoop

HARMLESS_COMMANDS = {
    *("serve", "local", "playground", "simulate", "compare", "trace", "verify", "completion", "cert"),
    *("get", "list", "watch", "exec", "history", "diff", "du", "export", "partitions"),
    *("status", "health", "top", "slow", "members", "member list", "wal dump", "wal verify"),
    *("queue failed", "queue jobs", "queue list", "queue show", "election leader", "election observe"),
    *("service list", "service watch", "lease get", "lease list", "user list", "role list", "token list"),
    *("shards busiest", "shards pins", "shards show", "shards where"),
    *("backup", "snapshot extract", "snapshot list", "snapshot take", "snapshot verify"),
    *("kubernetes verify-backup", "kubernetes wait-for-restore"),
}
VALUES = {"app/a": "1", "app/b": "1"}

single = pytest.mark.parametrize("shell", ["single"], indirect=True)


@pytest.fixture(params=["single", "sharded"])
def shell(request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path) -> Iterator[CliShell]:
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        store.move("g2")
        shell = CliShell(store)
        for key, value in VALUES.items():
            shell.run(f"put {key} {value}")
        yield shell


def test_every_command_is_classified() -> None:
    commands = {
        context.command_path.removeprefix("raftkv ")
        for context in ALL_CONTEXTS
        if not isinstance(context.command, click.Group)
    }
    assert commands - HARMLESS_COMMANDS == STORE_CHANGING_COMMANDS


@pytest.mark.mostly_slow
@single
@pytest.mark.parametrize(
    ("setting", "lines"),
    [
        (
            "DRY_RUN=true",
            ["put app/a 2", "purge app/a", "queue put q job", "lock l -- true", "cron c --pause"],
        ),
        ("DRY_RUN=maybe", ["put app/a 2", "increment app/a", "touch app/a --ttl 1s"]),
        ("CHECK=1", ["delete app/a", "rollback app/a --to 1 --yes", "user set ada", "member remove n2"]),
        ("IF_ABSENT=true", ["delete app/a", "txn -", "batch -"]),
        ("IF_REVISION=0", ["import keys -", "purge app/a"]),
        ("UNCHANGED_SINCE=1", ["put app/a 2", "delete --prefix app/"]),
    ],
)
def test_command_refuses_under_setting_that_it_cannot_honor(
    shell: CliShell, setting: str, lines: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, value = setting.split("=")
    monkeypatch.setenv(f"RAFTKV_{name}", value)
    for line in lines:
        assert f"Nothing was changed: RAFTKV_{name} is set" in shell.run(line, code=2).stderr
    assert shell.store.values() == VALUES


@single
def test_config_file_causes_refusal_unless_overridden(
    shell: CliShell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text("dry-run = true")
    for line in (f"--config {file} put app/a 2", f"put app/a 2 --config {file}"):
        assert f"dry-run in {file} is set" in shell.run(line, code=2).stderr
    assert shell.run(f"--config {file} delete app/a").stdout == "would delete 1 key\n"
    assert shell.store.values() == VALUES
    monkeypatch.setenv("RAFTKV_DRY_RUN", "false")
    shell.run(f"--config {file} put app/a 2")
    monkeypatch.setenv("RAFTKV_DRY_RUN", "")
    for text in ("dry-run = false", "[sync]\ndry-run = true"):
        file.write_text(text)
        shell.run(f"--config {file} put app/a 2")


@single
def test_reads_previews_and_unrelated_settings_cause_no_refusal(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        for name in ("DRY_RUN", "CHECK", "IF_ABSENT"):
            patch.setenv(f"RAFTKV_{name}", "true")
        for line in ("get app/a", "cron --list", "queue list", "delete app/a"):
            shell.run(line)
        assert "Nothing was changed" not in shell.run("lock l --show", code=1).stderr
    assert shell.store.values() == VALUES
    for name, value in {"CONSISTENCY": "stale", "LEARNER": "true", "FAIL_IF_DUPLICATE": "true"}.items():
        monkeypatch.setenv(f"RAFTKV_{name}", value)
    shell.run("delete app/a")
    monkeypatch.setenv("RAFTKV_IF_ABSENT", "true")
    for line in ("put new 1", "lease grant 10s", "queue put q job"):
        shell.run(line)


@pytest.mark.mostly_slow
def test_dry_run_of_delete_only_counts(shell: CliShell) -> None:
    revision = json.loads(shell.run("get app/a --output json").stdout)["mod_revision"]
    counts = {"--prefix app/": 2, "app/a --end app/b": 1, f"app/a --if-revision {revision}": 1, "none": 0}
    for arguments, count in counts.items():
        document = json.loads(shell.run(f"delete {arguments} --dry-run --output json").stdout)
        assert (document["deleted"], document["dry_run"]) == (count, True)
    for key in ("app/a", "none"):
        assert (
            "would fail" in shell.run(f"delete {key} --if-revision {revision + 9} --dry-run", code=1).stderr
        )
    assert shell.store.values() == VALUES


@pytest.mark.mostly_slow
@pytest.mark.parametrize("new_count", [0, 2, 1_000])
def test_import_with_if_absent_skips_existing_keys(shell: CliShell, new_count: int) -> None:
    new = {f"new/{number}": "2" for number in range(new_count)}
    file = "\n".join(json.dumps({"key": key, "value": "2"}) for key in ("app/a", *new))
    document = json.loads(shell.run("import keys - --if-absent --output json", file).stdout)
    assert (document["keys"], document["skipped"]) == (new_count, 1)
    with shell.client() as client:
        assert {item.key: item.value.decode() for item in client.scan("")} == VALUES | new
