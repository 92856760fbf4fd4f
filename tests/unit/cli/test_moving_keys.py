"""Tests for ``import keys`` and ``export`` between stores with different limits, conventions and systems."""

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client
from raftkv.cli.admin import export_file
from raftkv.cli.backup import export
from raftkv.cli.coordination.variables import build_variables
from raftkv.cli.output import CliError
from raftkv.cli.text_input import MAX_REQUEST_BYTES
from raftkv.config import MAX_KEY_BYTES
from raftkv.errors import PermissionDenied, QuotaExceeded
from tests.support.api.history import HistoryStore
from tests.support.cli.faults import DEAD_URL
from tests.support.cli.shell import CliShell
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

single_and_sharded = pytest.mark.parametrize("shell", ["single", "sharded"], indirect=True)

LONGEST_KEY = "k" * LIMITS.max_key_bytes
LARGEST_VALUE = "v" * LIMITS.max_value_bytes


@pytest.fixture
def shell(request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path) -> Iterator[CliShell]:
    is_sharded = getattr(request, "param", None) == "sharded"
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=is_sharded)) as store:
        store.move("g2")
        yield CliShell(store)


@pytest.fixture
def unreported_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reject requests for the status, as a proxy might."""

    def reject(*_: Any, **__: Any) -> None:
        raise PermissionDenied("blocked")

    monkeypatch.setattr(Client, "status", reject)


def to_lines(values: dict[str, str]) -> str:
    return "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items())


@pytest.mark.mostly_slow
@single_and_sharded
@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_import_checks_reported_size_limits_before_it_writes(shell: CliShell, option: str) -> None:
    file = to_lines({"a": "1", "prices": LARGEST_VALUE + "v", LONGEST_KEY + "k": "1"})
    assert shell.run(f"import keys - {option}", f"\n{file}", code=1).stderr == (
        "Error: nothing was imported: the value of the key prices in line 3 is 1 byte over the limit of "
        f"4.0 KiB (--max-value-bytes); the key {LONGEST_KEY}k in line 4 is 1 byte over the limit of 64 bytes "
        "(--max-key-bytes). Remove such entries from the file, or raise the limit on all nodes\n"
    )
    assert shell.store.values() == {}


@pytest.mark.mostly_slow
@single_and_sharded
def test_import_accepts_entries_at_limits_and_ignores_expired_ones(shell: CliShell) -> None:
    values = {LONGEST_KEY: "1"} | {f"k{number}": LARGEST_VALUE for number in range(9)}
    expired = json.dumps({"key": "old", "value": LARGEST_VALUE * 2, "expires_at": "2001-01-01T00:00:00Z"})
    result = shell.run("import keys -", to_lines(values) + expired)
    assert (result.output, shell.store.values()) == ("imported 10 keys, and skipped 1 expired key\n", values)


@pytest.mark.parametrize("days", [1, 12, 30_000])
def test_import_keeps_long_ttl(shell: CliShell, days: int) -> None:
    expires_at = (datetime.now(UTC) + timedelta(days=days)).isoformat()
    shell.run("import keys -", json.dumps({"key": "session", "value": "1", "expires_at": expires_at}))
    exported = json.loads(shell.run("export --with-ttl").stdout)
    assert abs(
        datetime.fromisoformat(exported["expires_at"]) - datetime.fromisoformat(expires_at)
    ) < timedelta(hours=1)


def test_import_lists_only_first_oversized_entries(shell: CliShell) -> None:
    file = to_lines({f"{LONGEST_KEY}{number}": "1" for number in range(8)})
    assert "; and 3 more. Remove" in shell.run("import keys -", file, code=1).stderr


def test_error_in_consul_export_names_line_of_entry(shell: CliShell) -> None:
    entries = [{"key": key, "flags": 0, "value": ""} for key in ("],{", LONGEST_KEY + "k")]
    assert "k in line 7 is 1 byte over" in shell.run("import keys -", json.dumps(entries, indent=1), 1).stderr
    entries[1] = {"key": "b", "flags": 0, "value": "!"}
    assert (
        "entry 2 in line 7 (the key b)" in shell.run("import keys -", json.dumps(entries, indent=1), 1).stderr
    )


@pytest.mark.parametrize("content_type", ["a" * 257, "a\nb"], ids=["long", "newline"])
def test_import_checks_content_types_before_it_writes(shell: CliShell, content_type: str) -> None:
    good, bad = ({"key": key, "value": "1", "content_type": "a" * 256} for key in "ab")
    file = json.dumps(good) + "\n" + json.dumps(bad | {"content_type": content_type})
    assert "nothing was imported: line 2 (the key b)" in shell.run("import keys -", file, code=1).stderr
    assert shell.store.values() == {}


@pytest.mark.slow
def test_import_stops_reading_at_endless_line() -> None:
    with (
        Path("/dev/zero").open("rb") as file,
        pytest.raises(CliError, match=r"line 1 has more than 100\.0 MiB"),
    ):
        export_file.read_export(file)


def test_longest_line_fits_largest_value_with_every_byte_escaped() -> None:
    assert len(r"\u0001") * (MAX_REQUEST_BYTES + MAX_KEY_BYTES) + 4096 < export_file._MAX_LINE_CHARS


@pytest.mark.mostly_slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_limit_applies_to_each_line_and_not_to_consuls_array(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    line = '{"key": "%s", "value": "5 € 😀"}\r\n'
    monkeypatch.setattr(export_file, "_CHUNK_BYTES", 9)
    monkeypatch.setattr(export_file, "_MAX_LINE_CHARS", len(line % "a") - 1)
    errors = shell.run("import keys -", (line % "a" + line % "bb").encode(encoding), code=1).stderr
    assert ("nothing was imported: line 2 has more than" in errors, shell.store.values()) == (True, {})
    shell.run("import keys -", (line % "a" + line % "b").encode(encoding))
    shell.run("import keys -", json.dumps([{"key": "c", "flags": 0, "value": "MQ=="}]).encode(encoding))
    assert shell.store.values() == {"a": "5 € 😀", "b": "5 € 😀", "c": "1"}


def test_repeated_key_is_reported_with_both_lines(shell: CliShell) -> None:
    file = to_lines({"a": "1", "b": "2"}) + to_lines({"b": "3"})
    assert "the key b in line 3 is also in line 2" in shell.run("import keys -", file, code=1).stderr


@pytest.mark.mostly_slow
@single_and_sharded
@pytest.mark.usefixtures("unreported_limits")
@pytest.mark.parametrize("option", ["", "--if-absent"])
def test_without_reported_limits_import_goes_on_and_names_rejected_key(shell: CliShell, option: str) -> None:
    before = {f"k{number}": "1" for number in range(6)}
    file = to_lines(before | {"prices": LARGEST_VALUE + "v", "z": "1"})
    assert shell.run(f"import keys - --dry-run {option}", file).stdout.startswith("would import 8 keys")
    errors = shell.run(f"import keys - {option}", file, code=1).stderr
    assert "The first 6 of 8 keys are imported.\nError: stopped at the key prices in line 7: " in errors
    assert shell.store.values() == before


def test_rejected_write_names_its_key_and_line(shell: CliShell) -> None:
    shell.store.nodes[0].service.propose_error = QuotaExceeded("the store is full")
    errors = shell.run("import keys -", to_lines({"a": "1"}), code=1).stderr
    assert "stopped at the key a in line 1: the store is full" in errors


def test_full_store_names_batch_that_does_not_fit(shell: CliShell) -> None:
    shell.store.nodes[0].service.database.quota.limit_bytes = 2000
    errors = shell.run("import keys -", to_lines({"a": "1", "b": LARGEST_VALUE}), code=1).stderr
    assert "stopped at the batch from the key a in line 1 to line 2: " in errors


def test_failed_operation_in_batch_names_its_key_and_line(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = Client.batch

    def fail_second(client: Client, operations: Any) -> Any:
        result = batch(client, operations)
        return replace(result, results=[result.results[0], QuotaExceeded("the group is full")])

    monkeypatch.setattr(Client, "batch", fail_second)
    errors = shell.run("import keys -", to_lines({"a": "1", "b": "2"}), code=1).stderr
    assert "stopped at the key b in line 2: the group is full" in errors


def test_import_needs_only_write_permission_and_names_forbidden_key(shell: CliShell) -> None:
    shell.run("role set writer write:app/*")
    shell.run("user set ada --role writer")
    shell.token = shell.run("token create ada").stdout.strip()
    errors = shell.run("import keys -", to_lines({"app/a": "1", "other": "2"}), code=1).stderr
    assert ("line 1 to line 2" in errors, "other" in errors, shell.store.values()) == (True, True, {})
    assert (
        "nothing was imported" in shell.run("import keys -", to_lines({"app/a": "v" * 5000}), code=1).stderr
    )
    assert shell.run("import keys -", to_lines({"app/a": "1"})).output == "imported 1 key\n"


def test_import_goes_on_with_warning_if_status_is_blocked(
    shell: CliShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(client: Client, **options: Any) -> None:
        raise PermissionDenied("blocked")

    monkeypatch.setattr(Client, "status", refuse)
    assert "sizes weren't checked" in shell.run("import keys -", to_lines({"a": "1"})).stderr
    assert shell.store.values() == {"a": "1"}


def test_without_cluster_dry_run_warns_and_import_fails(shell: CliShell) -> None:
    shell.url = DEAD_URL
    result = shell.run("import keys - --dry-run", to_lines({"a": "1"}))
    assert (result.stdout, "sizes weren't checked" in result.stderr) == ("would import 1 key\n", True)
    assert "Warning" not in shell.run("import keys -", to_lines({"a": "1"}), code=4).stderr


def test_consuls_folders_are_no_settings_unless_they_have_value(shell: CliShell) -> None:
    shell.run("import keys -", to_lines({"shop/": "", "shop/db/": "", "shop/db/host": "a", "shop/empty": ""}))
    assert shell.run("export --prefix shop/ --format yaml").stdout == "db/host: a\nempty: ''\n"
    assert len(shell.run("export --prefix shop/").stdout.splitlines()) == 4
    with shell.client() as client:
        items = {item.key: item for item in client.scan("shop/")}
        assert build_variables([("shop/", items)], ["work"], ()) == {"DB_HOST": "a", "EMPTY": "", "empty": ""}
        client.put("shop/db/", "data")
    assert "can't read the name db/" in shell.run("export --prefix shop/ --format yaml", code=1).stderr


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_windows", [False, True])
@pytest.mark.parametrize("is_terminal", [False, True])
def test_redirected_export_is_ascii_on_windows(
    shell: CliShell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_windows: bool, is_terminal: bool
) -> None:
    monkeypatch.setattr(export, "_IS_WINDOWS", is_windows)
    monkeypatch.setattr(export, "_prints_keys_to_terminal", lambda: is_terminal)
    values = {"a/größe": "5 € 😀"}
    shell.run("import keys -", to_lines(values))
    lines, yaml = (shell.run(f"export --prefix a/ --format {name}").stdout for name in ("jsonl", "yaml"))
    assert lines.isascii() == yaml.isascii() == (is_windows and not is_terminal)

    # Windows PowerShell saves redirected output as UTF-16.
    (tmp_path / "s.yaml").write_text(yaml, encoding="utf-16", newline="\r\n")
    shell.run(f"sync a/ {tmp_path / 's.yaml'} --prune --check")
    shell.run("import keys -", lines.encode("utf-16"))
    assert shell.store.values() == values
