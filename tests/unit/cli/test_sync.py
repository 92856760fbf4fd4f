"""Tests for ``raftkv sync``, ``export --format yaml``, and sync messages in ``history`` and ``diff``."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import Result

from raftkv import Client, Item, Put, Txn
from raftkv.cli.coordination.variables import build_variables
from raftkv.client.errors import InvalidResponse, ResultsNotKept
from raftkv.errors import NoQuorum, Outcome, QuotaExceeded, RaftkvError, TimedOut
from tests.support.api.history import HistoryStore
from tests.support.api.node import RestNode
from tests.support.cli.faults import CLOSE_AFTER_EXECUTING, CLOSE_BEFORE_EXECUTING, StartNode
from tests.support.cli.run_commands import run
from tests.support.cli.shell import CliShell, extract_suggested_command
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

sharded = pytest.mark.parametrize("shell", ["sharded"], indirect=True)
single_and_sharded = pytest.mark.parametrize("shell", ["single", "sharded"], indirect=True)

# This prefix is in one shard.
P = "{k}/"
OLD = {"same": "1", "changed": "1", "surplus": "1"}
NEW = {"same": "1", "changed": "2", "created": "2"}


@pytest.fixture
def shell(
    request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[CliShell]:
    monkeypatch.chdir(tmp_path)
    is_sharded = getattr(request, "param", None) == "sharded"
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=is_sharded)) as store:
        store.move("g2")
        yield CliShell(store)


def sync(
    shell: CliShell, values: dict[str, Any], options: str = "--yes", code: int = 0, prefix: str = P
) -> Result:
    Path("s.json").write_text(json.dumps(values), encoding="utf-8")
    shell.store.now_ms += 1000
    return shell.run(f"sync {prefix} s.json {options}", code=code)


def items(shell: CliShell, prefix: str = P) -> dict[str, Item]:
    with shell.client() as client:
        return {item.key.removeprefix(prefix): item for item in client.scan(prefix)}


def values(shell: CliShell, prefix: str = P) -> dict[str, str]:
    return {name: item.text for name, item in items(shell, prefix).items()}


def make_numbered_values(count: int, value: str = "1") -> dict[str, str]:
    return {f"{number:03}": value for number in range(count)}


def before_writing(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object], skipped: int = 0) -> None:
    """Run ``action`` once, just before sending the write request that follows ``skipped`` others."""
    commit, batch = Client.commit, Client.batch
    sent = []

    def count(request: object) -> None:
        sent.append(request)
        if len(sent) == skipped + 1:
            action()

    def commit_after_action(client: Client, txn: Txn) -> Any:
        if txn.when:
            count(txn)
        return commit(client, txn)

    def batch_after_action(client: Client, operations: list[Txn]) -> Any:
        count(operations)
        return batch(client, operations)

    monkeypatch.setattr(Client, "commit", commit_after_action)
    monkeypatch.setattr(Client, "batch", batch_after_action)


def on_confirmation_prompt(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    monkeypatch.setattr("raftkv.cli.confirmation._is_stdin_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: action())


def log_in(shell: CliShell, user: str, permission: str) -> None:
    shell.run(f"role set {user} {permission}")
    shell.run(f"user set {user} --role {user}")
    shell.token = shell.run(f"token create {user}").stdout.strip()


@pytest.mark.mostly_slow
@single_and_sharded
def test_sync_writes_only_differences_at_single_revision(shell: CliShell) -> None:
    sync(shell, OLD)
    before = items(shell)
    assert "only --prune deletes" in sync(shell, NEW, "--yes --message why").stderr
    after = items(shell)
    assert values(shell) == OLD | NEW | {"": "why"}
    assert (after["same"], after["surplus"]) == (before["same"], before["surplus"])
    assert after[""].mod_revision == after["changed"].mod_revision == after["created"].mod_revision
    assert sync(shell, NEW, "--message other").stdout == "No differences.\n"
    assert items(shell) == after


def test_dry_run_and_check_print_differences_without_writing(shell: CliShell) -> None:
    sync(shell, OLD)
    for options, code in (("--dry-run", 0), ("--check", 1)):
        assert sync(shell, NEW, f"--prune --yes {options}", code).stdout.splitlines() == [
            *(
                "change {k}/changed",
                "  -(hidden)",
                "  +2",
                "create {k}/created",
                "  +2",
                "delete {k}/surplus",
                "  -(hidden)",
            ),
            "1 key to create, 1 to change, 1 to delete",
        ]
    assert "+2" not in sync(shell, NEW, "--dry-run --keys-only").stdout
    report = json.loads(sync(shell, {"same": "1", "a": ""}, "--check --output json", 1).stdout)
    assert report == {"changes": [{"key": "{k}/a", "action": "create"}], "applied": False, "undo": None}
    sync(shell, {"same": "1"}, "--check")
    sync(shell, {"same": "1"}, "--check --prune", 1)
    assert values(shell) == OLD


@pytest.mark.mostly_slow
@pytest.mark.parametrize("options", ["--dry-run", "--check", "--yes"])
def test_pipe_gets_values_of_source_but_not_of_store(shell: CliShell, options: str) -> None:
    sync(shell, {"password": "secret", "surplus": "secret", "file": "a\nsecret\nsecret 2\nb", "raw": "\0"})
    source = {"password": "placeholder", "file": "a\nb", "raw": "\0\0"}
    result = sync(shell, source, f"--prune {options}", code=int(options == "--check"))
    assert "secret\n" not in result.output
    assert result.stdout.splitlines()[:13] == [
        *(f"change {P}file", "   a", "  -(hidden)", "   b"),
        *(f"change {P}password", "  -(hidden)", "  +placeholder"),
        *(f"change {P}raw", "  -(hidden)", "  +(2 bytes)"),
        *(f"delete {P}surplus", "  -(hidden)"),
        "0 keys to create, 3 to change, 1 to delete",
    ]
    assert "--show-values" in result.stderr


def test_stored_values_appear_only_on_terminal_or_on_request(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync(shell, {"color": "red"})
    monkeypatch.setenv("RAFTKV_SHOW_VALUES", "true")
    assert "-red" not in sync(shell, {"color": "blue"}, "--dry-run").stdout
    assert "-red" in sync(shell, {"color": "blue"}, "--dry-run --show-values").stdout
    monkeypatch.setattr("raftkv.cli.data.sync.is_stdout_terminal", lambda: True)
    assert "-red" in sync(shell, {"color": "blue"}, "--dry-run").stdout


def test_sync_writes_nothing_without_confirmation(shell: CliShell, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "add --yes" in sync(shell, NEW, "", 2).stderr
    shell.run(f"sync {P} s.json", "y\n", code=2)
    monkeypatch.setattr("raftkv.cli.confirmation._is_stdin_terminal", lambda: True)
    shell.run(f"sync {P} s.json", "n\n", code=1)
    assert values(shell) == {}
    shell.run(f"sync {P} s.json", "y\n")
    assert values(shell) == NEW


def test_sync_rejects_bad_source_or_prefix_and_ignores_prune_environment_variable(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync(shell, OLD)
    before = items(shell, "")
    sync(shell, {}, "--prune --yes", 1)
    shell.run(f"sync {P} missing --prune --yes", code=1)
    shell.run(f"sync {P} '' --prune --yes", code=2)
    for prefix in ("''", "/", "{k}"):
        assert "a name and a slash" in sync(shell, NEW, "--prune --yes", 2, prefix).stderr
    monkeypatch.setenv("RAFTKV_PRUNE", "true")
    sync(shell, {"same": "1"})
    assert items(shell, "") == before


def test_prune_keeps_leased_keys_dot_prefixed_keys_sync_messages_and_keys_outside_prefix(
    shell: CliShell,
) -> None:
    sync(shell, OLD, "--yes --message outer")
    sync(shell, {"a": "1"}, "--yes --message inner", prefix=f"{P}sub/")
    shell.store.set(f"{P}leased", "1", ttl="1h")
    for key in (f"{P}.dot", "{k}", "{k}0"):
        shell.store.set(key, "1")
    sync(shell, NEW, "--prune --yes")
    assert values(shell) == NEW | {"": "outer", "sub/": "inner", "leased": "1", ".dot": "1"}
    assert {"{k}", "{k}0"} < values(shell, "").keys()


def test_message_option_overwrites_empty_value_at_prefix_key_but_not_user_data(shell: CliShell) -> None:
    shell.store.set(P, "mine")
    assert "would replace the value" in sync(shell, NEW, "--yes --message why", 1).stderr
    assert values(shell) == {"": "mine"}

    # Other stores mark a directory with an empty value.
    shell.store.set(P, "")
    sync(shell, NEW, "--yes --message why")
    assert values(shell) == NEW | {"": "why"}


@pytest.mark.parametrize("name", ["same", "changed", ""])
def test_sync_fails_if_target_key_has_lease(shell: CliShell, name: str) -> None:
    shell.store.set(P + name, "1", ttl="1h")
    assert "has a lease" in sync(shell, NEW, "--yes --message why", 1).stderr
    assert values(shell) == {name: "1"}


@pytest.mark.slow
@single_and_sharded
@pytest.mark.parametrize("name", ["same", "changed", "surplus", "created", "zzz", ""])
def test_concurrent_write_under_prefix_aborts_sync(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    sync(shell, OLD)
    before_writing(monkeypatch, lambda: shell.store.set(P + name, "other"))
    assert "changed since the preview" in sync(shell, NEW, "--prune --yes --non-atomic", 1).stderr
    assert values(shell) == OLD | {name: "other"}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", OLD)
def test_concurrent_delete_under_prefix_aborts_sync(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    sync(shell, OLD)
    before_writing(monkeypatch, lambda: shell.store.set(P + name, None))
    sync(shell, NEW, "--prune --yes", 1)
    assert values(shell) == {key: "1" for key in OLD if key != name}


def test_concurrent_write_outside_prefix_does_not_abort_sync(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_confirmation_prompt(monkeypatch, lambda: shell.store.set("other", "1"))
    before_writing(monkeypatch, lambda: [shell.store.set(key, "1") for key in ("{k}", "{k}.", "{k}0")])
    sync(shell, NEW, "")
    assert values(shell) == NEW


@pytest.mark.slow
def test_sync_of_few_changes_among_many_keys_applies_unless_key_is_deleted_concurrently(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shell.client() as client:
        client.batch([Put(P + name, value) for name, value in make_numbered_values(600).items()])
    wanted = make_numbered_values(600) | {"598": "2", "new": "2"}

    # Key 599 is unchanged, and its condition doesn't fit in the transaction. Key 598 changes, so it must have
    # a condition.
    on_confirmation_prompt(monkeypatch, lambda: shell.store.set(f"{P}599", None))
    sync(shell, wanted, "", 1)
    before_writing(monkeypatch, lambda: shell.store.set(f"{P}598", None))
    sync(shell, wanted, "--yes", 1)
    sync(shell, wanted)
    assert values(shell) == wanted


@pytest.mark.slow
def test_sync_is_atomic_up_to_operation_limit_and_rejected_above(shell: CliShell) -> None:
    max_keys = LIMITS.max_txn_operations - 1
    assert (
        "One transaction is impossible" in sync(shell, make_numbered_values(max_keys + 1), "--dry-run").stderr
    )
    assert "--non-atomic" in sync(shell, make_numbered_values(max_keys + 1), code=1).stderr
    assert values(shell) == {}
    sync(shell, make_numbered_values(max_keys))
    assert len({item.mod_revision for item in items(shell).values()}) == 1


@pytest.mark.slow
def test_sync_above_transaction_size_limit_requires_non_atomic_flag(shell: CliShell) -> None:
    wanted = make_numbered_values(50, "\x01" * 4000)
    assert "--non-atomic" in sync(shell, wanted, "--yes --keys-only", 1).stderr
    too_large = sync(shell, wanted | {"z": "x" * 5000}, "--yes --keys-only --non-atomic", 1)
    assert "Stopped after 0 of 51" in too_large.stderr
    assert values(shell) == {}
    done = sync(shell, wanted, "--yes --keys-only --non-atomic")
    assert values(shell) == wanted
    shell.run(f"{extract_suggested_command(done)} --yes")
    assert values(shell) == {}


@pytest.mark.slow
@sharded
def test_cross_shard_sync_requires_non_atomic_flag_and_can_be_undone(shell: CliShell) -> None:
    old = OLD | {"{k}": "1"}
    new = NEW | {"{k}": "2"}
    assert "different shards" in sync(shell, old, code=1, prefix="c/").stderr
    assert values(shell, "c/") == {}
    sync(shell, old, "--yes --non-atomic", prefix="c/")
    done = sync(shell, new, "--yes --non-atomic --prune --message why", prefix="c/")
    assert values(shell, "c/") == new | {"": "why"}
    for line in ("history --prefix c/", "diff --prefix c/ --from 1h"):
        assert "why" in shell.run(line).stdout
    shell.store.set("c/later", "1")
    assert shell.lines("history --prefix c/ --limit 1")[1][5] == "c/later"
    shell.store.set("c/{k}/last", "1")
    assert shell.lines("history --prefix c/ --limit 1")[1][5] == "c/{k}/last"
    shell.run(f"{extract_suggested_command(done)} --yes")
    assert values(shell, "c/") == old | {"later": "1", "{k}/last": "1"}


@pytest.mark.slow
@single_and_sharded
def test_non_atomic_sync_writes_many_keys_per_transaction_up_to_changed_key(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_writing(monkeypatch, lambda: shell.store.set(f"{P}400", "other"))
    stopped = sync(shell, make_numbered_values(600), "--yes --non-atomic", 1)
    assert "Stopped after 400 of 600" in stopped.stderr
    assert values(shell) == make_numbered_values(400) | {"400": "other"}
    sync(shell, make_numbered_values(600, "2"), "--yes --non-atomic --message why")
    assert values(shell) == make_numbered_values(600, "2") | {"": "why"}
    assert len({item.mod_revision for item in items(shell).values()}) == 4


@pytest.mark.slow
@sharded
def test_non_atomic_sync_stops_at_concurrently_changed_key(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell.store.set("c/surplus", "1")
    before_writing(monkeypatch, lambda: shell.store.set("c/001", "other"))
    stopped = sync(shell, make_numbered_values(300), "--yes --non-atomic --prune --message why", 1, "c/")
    # The other keys of the first step are written, and no later step is.
    assert "Stopped after 249 of 302 writes." in stopped.stderr
    assert "c/001 has changed" in stopped.stderr
    assert values(shell, "c/") == make_numbered_values(250) | {"001": "other", "surplus": "1"}
    assert "and what others have changed" in stopped.stderr
    shell.run(f"{extract_suggested_command(stopped)} --yes")
    assert values(shell, "c/") == {"surplus": "1"}


@pytest.mark.slow
@sharded
def test_cross_shard_sync_sends_steps_and_deletes_only_after_its_puts(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = {"x": "1", "y": "1"}
    sync(shell, old, "--yes --non-atomic", prefix="c/")
    wanted = make_numbered_values(300)
    too_large = sync(shell, wanted | {"z": "x" * 5000}, "--yes --keys-only --non-atomic", 1, "c/")
    assert "Stopped after 0 of 301 writes." in too_large.stderr
    assert values(shell, "c/") == old
    before_third_request = []
    before_writing(monkeypatch, lambda: before_third_request.append(values(shell, "c/")), skipped=2)
    sync(shell, wanted, "--yes --non-atomic --prune", prefix="c/")
    assert before_third_request == [old | wanted]
    assert values(shell, "c/") == wanted


@pytest.mark.slow
@sharded
@pytest.mark.parametrize("error_class", [QuotaExceeded, ResultsNotKept, TimedOut])
def test_cross_shard_sync_handles_partly_applied_step(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, error_class: type[RaftkvError]
) -> None:
    batch = Client.batch

    def apply_some(client: Client, operations: list[Txn]) -> None:
        batch(client, operations[::2])
        raise error_class("a part was applied", outcome=Outcome.UNKNOWN)

    monkeypatch.setattr(Client, "batch", apply_some)
    if error_class is TimedOut:
        stopped = sync(shell, make_numbered_values(5), "--yes --non-atomic", 3, "c/")
        assert "Stopped after 0 of 5 writes, or more." in stopped.stderr
        shell.run(f"{extract_suggested_command(stopped)} --yes")
        assert values(shell, "c/") == {}
    else:
        sync(shell, make_numbered_values(5), "--yes --non-atomic", prefix="c/")
        assert values(shell, "c/") == make_numbered_values(5)


@pytest.mark.slow
@sharded
@pytest.mark.parametrize(("error_class", "exit_code"), [(ResultsNotKept, 3), (InvalidResponse, 4)])
def test_cross_shard_sync_offers_undo_if_it_cannot_tell_what_a_step_wrote(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, error_class: type[RaftkvError], exit_code: int
) -> None:
    batch = Client.batch

    def lose_results(client: Client, operations: list[Txn]) -> None:
        batch(client, operations)
        raise error_class("the results were lost", outcome=Outcome.UNKNOWN)

    def fail_to_read(*_: object) -> None:
        raise NoQuorum("no leader", outcome=Outcome.NOT_APPLIED)

    with monkeypatch.context() as patch:
        patch.setattr(Client, "batch", lose_results)
        patch.setattr(Client, "get_many", fail_to_read)
        stopped = sync(shell, make_numbered_values(5), "--yes --non-atomic", exit_code, "c/")
    assert values(shell, "c/") == make_numbered_values(5)
    assert "Stopped after 0 of 5 writes, or more." in stopped.stderr
    shell.run(f"{extract_suggested_command(stopped)} --yes")
    assert values(shell, "c/") == {}


@pytest.mark.slow
@single_and_sharded
def test_printed_undo_command_reverts_sync_but_keeps_later_writes(shell: CliShell) -> None:
    shell.run(f"{extract_suggested_command(sync(shell, NEW))} --yes")
    assert values(shell) == {}
    first = sync(shell, OLD, "--yes --message one")
    second = json.loads(sync(shell, NEW, "--yes --prune --message two --output json").stdout)
    shell.store.set(f"{P}later", "1")
    shell.run(f"{second['undo'].removeprefix('raftkv')} --yes")
    assert values(shell) == OLD | {"": "one", "later": "1"}
    shell.store.set(f"{P}same", "newer")
    assert "skipped {k}/same" in shell.run(f"{extract_suggested_command(first)} --yes", code=1).stdout


def test_sync_prints_notice_when_cluster_keeps_no_history(node: RestNode, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("1")
    assert "keeps no history" in run(node, "sync", "c/", str(tmp_path), "--yes").stdout


@sharded
def test_single_shard_sync_succeeds_while_other_group_is_down(shell: CliShell) -> None:
    shell.store.nodes[0].service.barrier_error = NoQuorum("the group is down")
    assert extract_suggested_command(sync(shell, NEW)).startswith("rollback")
    assert values(shell) == NEW


@pytest.mark.parametrize("fault", [CLOSE_BEFORE_EXECUTING, CLOSE_AFTER_EXECUTING])
def test_lost_response_exits_3_and_rerun_succeeds(
    start_node: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    (tmp_path / "a").write_text("1")
    node = start_node()
    before_writing(monkeypatch, lambda: setattr(node, "fault", fault))
    lost = run(node, "sync", "c/", str(tmp_path), "--yes")
    assert (lost.exit_code, "safe to run the command again" in lost.stderr) == (3, True)
    node.fault = None
    again = run(node, "sync", "c/", str(tmp_path), "--yes")
    assert (again.exit_code, "No differences" in again.stdout) == (0, fault == CLOSE_AFTER_EXECUTING)


def test_sync_message_is_excluded_from_environment_variables(shell: CliShell) -> None:
    sync(shell, {"host": "a"}, "--yes --message why", prefix="c/db/")
    assert build_variables([("c/", items(shell, ""))], ["work"], ()) == {"DB_HOST": "a"}


@pytest.mark.slow
@single_and_sharded
def test_sync_needs_read_and_write_permission_only_on_prefix(shell: CliShell) -> None:
    prefix = f"{P}app/"
    root = shell.token
    log_in(shell, "reader", f"read:{prefix}*")
    sync(shell, NEW, "--dry-run", prefix=prefix)
    sync(shell, NEW, code=1, prefix=prefix)
    shell.token = root
    log_in(shell, "writer", f"write:{prefix}*")
    assert "read" in sync(shell, NEW, code=1, prefix=prefix).stderr
    shell.token = root
    log_in(shell, "deploy", f"read,write:{prefix}*")
    done = sync(shell, NEW, "--yes --prune --message why", prefix=prefix)
    assert shell.lines(f"history --prefix {prefix}")[1][3:] == [
        "deploy",
        "created",
        f"{prefix}changed",
        "2",
        "why",
    ]
    assert "by deploy: why" in shell.run(f"diff --prefix {prefix} --from 1h").stdout
    shell.run(f"{extract_suggested_command(done)} --yes")
    assert values(shell) == {}


@pytest.mark.slow
@single_and_sharded
def test_history_and_diff_show_user_and_sync_message_per_change(shell: CliShell) -> None:
    sync(shell, OLD, "--yes --message one")
    first = items(shell)[""].mod_revision
    sync(shell, NEW, "--yes --prune --message one")
    shell.store.set(f"{P}changed", "3")
    expected = [
        ["root", "changed", "{k}/changed", "3", "-"],
        ["root", "changed", "{k}/changed", "2", "one"],
        ["root", "created", "{k}/created", "2", "one"],
        ["root", "deleted", "{k}/surplus", "-", "one"],
        *(["root", "created", P + name, "1", "one"] for name in sorted(OLD)),
    ]
    for limit in (2, 3, 4, 5, 100):
        assert [row[3:] for row in shell.lines(f"history --prefix {P} --limit {limit}")[1:]] == expected[
            :limit
        ]
    assert "larger --limit" in shell.run(f"history --prefix {P} --limit 6").stderr
    assert [row[-1] for row in shell.lines(f"history {P}changed")] == ["MESSAGE", "-", "one", "one"]
    versions = json.loads(shell.run(f"history --prefix {P}cr --output json").stdout)["versions"]
    assert [(version["key"], version["user"], version["message"]) for version in versions] == [
        ("{k}/created", "root", "one")
    ]
    shell.run("history --prefix nothing/", code=1)
    assert [row[3:] for row in shell.lines("history --prefix ''")[1:]] == expected

    def diff_headers(options: str) -> list[str]:
        lines = shell.run(f"diff --prefix {P} --from {first} {options}").stdout.splitlines()
        return [
            re.sub("  # revision .* by ", "", line) for line in lines if not line.startswith(("  +", "  -"))
        ]

    rest = ["root: one", "created {k}/created", "root: one", "deleted {k}/surplus", "root: one"]
    assert diff_headers("") == ["changed {k}/changed", "root", *rest]
    shell.store.set(f"{P}surplus", "again")
    shell.store.set(f"{P}surplus", None)
    assert diff_headers(f"--to {first + 1}") == ["changed {k}/changed", *rest]
    (change,) = json.loads(shell.run(f"diff {P}created --from {first} --output json").stdout)
    assert [version["message"] for version in change["versions"]] == ["one"]


def test_yaml_export_omits_leased_keys_and_syncs_back_without_differences(shell: CliShell) -> None:
    sync(shell, OLD, "--yes --message why")
    with shell.client() as client:
        client.put(f"{P}same/binary", b"\xff\0\n", content_type="image/png")
        client.put(f"{P}leased", "1", ttl=3600)
    exported = shell.run(f"export --prefix {P} --format yaml")
    assert exported.stderr == (
        "Left out 1 key with a TTL: YAML can't carry an expiry time. Use --format jsonl.\n"
        "Left out the content type of 1 key.\n"
    )
    Path("s.yaml").write_bytes(exported.stdout_bytes)
    shell.run(f"sync {P} s.yaml --prune --check")
    shell.run("sync copy/ s.yaml --yes")
    copied = {name: item.value for name, item in items(shell, "copy/").items()}
    assert copied == dict.fromkeys(OLD, b"1") | {"same/binary": b"\xff\0\n"}
    sync(shell, {"same": "1", "same/binary": "other"})
    assert items(shell)["same/binary"].content_type == "image/png"

    shell.store.set(f"{P}z/.dot", "1")
    for prefix, code in ((P, 1), ("nothing/", 1), ("copy", 2)):
        assert not shell.run(f"export --prefix {prefix} --format yaml", code=code).stdout


@pytest.mark.slow
@single_and_sharded
def test_content_type_marking_non_string_values_is_diffed_exported_and_restored_by_undo(
    shell: CliShell,
) -> None:
    sync(shell, {"a": "false"})
    assert "type: text/x-sync-text -> text/x-sync-literal" in sync(shell, {"a": False}, "--check", 1).stdout
    sync(shell, {"a": False, "b": None})
    assert build_variables([(P, items(shell, ""))], ["work"], ()) == {
        "A": "false",
        "a": "false",
        "B": "null",
        "b": "null",
    }
    undo = extract_suggested_command(sync(shell, {"a": "false"}))
    assert items(shell)["a"].content_type == "text/x-sync-text"
    shell.run(f"{undo} --yes")
    exported = shell.run(f"export --prefix {P} --format yaml")
    assert (exported.stdout, exported.stderr) == ("a: false\nb: null\n", "")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("other", [{"db": None}, {"db": {}}, {"db": {"Port": 1}}, {"DB": {"host": "a"}}])
@pytest.mark.parametrize("step", [1, -1])
def test_sync_requires_prune_if_leftover_keys_conflict_with_new_structure(
    shell: CliShell, other: Any, step: int
) -> None:
    old, new = [{"db": {"port": 1}}, other][::step]
    sync(shell, old)
    before = items(shell)
    for options in ("--yes", "--dry-run", "--yes --non-atomic"):
        assert "Delete that key, or add --prune" in sync(shell, new, options, 1).stderr
    assert items(shell) == before
    sync(shell, new, "--yes --prune")
