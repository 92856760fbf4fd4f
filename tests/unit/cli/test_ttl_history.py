"""Keys with a TTL in exports, imports and rollbacks."""

import json
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv import Client
from raftkv.cli.admin import key_import
from raftkv.cli.backup import export
from raftkv.database.database import NodeDatabase
from tests.support.api.history import HistoryStore
from tests.support.archive.archived_machine import START_MS
from tests.support.cli.shell import CliShell
from tests.support.virtual_time import MemoryLoop


@pytest.fixture(params=["single", "sharded"])
def shell(request: pytest.FixtureRequest, command_loop: MemoryLoop, tmp_path: Path) -> Iterator[CliShell]:
    with closing(HistoryStore(command_loop, tmp_path, is_sharded=request.param == "sharded")) as store:
        store.move("g2")
        yield CliShell(store)


@pytest.fixture
def client(shell: CliShell) -> Iterator[Client]:
    with shell.client() as client:
        yield client


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The wall clock of the commands, which starts at the Unix epoch."""
    clock = SimpleNamespace(now_s=0, time=lambda: clock.now_s)
    for module in (export, key_import):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.mark.mostly_slow
def test_import_restores_the_remaining_time_and_skips_expired_keys(
    shell: CliShell, client: Client, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "_PAGE_KEYS", 2)
    client.put("brief", "1", ttl=10)
    client.put("granted", "2", lease=client.grant(60, key="granted").lease)
    client.put("permanent", "3")
    client.put("{k}", "4", content_type="a/b", ttl=60)
    exported = shell.run("export")
    assert "Left out 1 key with a lease" in exported.stderr
    assert list(map(json.loads, exported.stdout.splitlines())) == [
        {"key": "brief", "value": "1", "expires_at": "1970-01-01T00:00:10.000Z", "ttl": "10000ms"},
        {"key": "permanent", "value": "3"},
        {
            "key": "{k}",
            "value": "4",
            "content_type": "a/b",
            "expires_at": "1970-01-01T00:01:00.000Z",
            "ttl": "60000ms",
        },
    ]
    for key in ("brief", "granted", "permanent", "{k}"):
        client.delete(key)

    clock.now_s = 10
    dry_run = shell.run("import keys - --dry-run", exported.stdout)
    assert dry_run.stdout == "would import 2 keys, and skip 1 expired key\n"
    assert (
        shell.run("import keys -", exported.stdout).stdout == "imported 2 keys, and skipped 1 expired key\n"
    )
    assert [(item.key, item.remaining_s) for item in client.scan()] == [("permanent", None), ("{k}", 50)]
    again = json.loads(shell.run("import keys - --if-absent --output json", exported.stdout).stdout)
    assert (again["keys"], again["skipped"], again["expired"]) == (0, 3, 1)

    clock.now_s = 59.99
    shell.run("import keys -", exported.stdout.splitlines()[-1])
    assert client.get("{k}").remaining_s == 0.1


@pytest.mark.mostly_slow
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("option", ["", "--if-absent"])
def test_imported_key_ends_on_time_and_a_touch_restarts_its_whole_ttl(
    shell: CliShell, client: Client, clock: SimpleNamespace, count: int, option: str
) -> None:
    keys = [f"{{k}}{number}" for number in range(count)]
    for key in keys:
        client.put(key, "é\x01", ttl=90)
    exported = shell.run("export").stdout
    client.delete_prefix("{k}")
    clock.now_s = 20
    shell.run(f"import keys - {option}", exported)
    for key in keys:
        item = client.get(key)
        assert (item.text, item.remaining_s, item.ttl_s) == ("é\x01", 70, 90)
        assert client.touch(key).remaining_s == 90


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("fields", "level"), [({}, 3), ({"ttl": "90s"}, 2)])
def test_remaining_time_becomes_the_ttl_with_an_old_export_or_cluster(
    shell: CliShell, client: Client, clock: SimpleNamespace, fields: dict[str, str], level: int
) -> None:
    for node in shell.store.nodes:
        node.service.machine.feature_level = level
    line = {"key": "k", "value": "", "expires_at": "1970-01-01T00:01:10Z", **fields}
    shell.run("import keys -", json.dumps(line))
    assert client.get("k").ttl_s == 70


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "fields",
    [{"ttl": "90s"}, *({"ttl": ttl, "expires_at": "2999-01-01T00:00:00Z"} for ttl in ("soon", 0, None))],
)
def test_import_rejects_an_invalid_ttl(shell: CliShell, fields: dict[str, object]) -> None:
    line = json.dumps({"key": "a", "value": "", **fields})
    assert "nothing was imported: line 1" in shell.run("import keys -", line, code=1).stderr


@pytest.mark.mostly_slow
def test_export_keeps_keys_that_are_written_meanwhile(
    shell: CliShell, client: Client, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "_PAGE_KEYS", 1)
    for name in "abcd":
        client.put("{k}" + name, "", ttl=10)
    pending = [
        lambda: client.delete("{k}b"),
        lambda: client.put("{k}c", ""),
        lambda: client.put("{k}d", "", ttl=30),
    ]

    def write_after_first_page() -> int:
        while pending:
            pending.pop()()
        return 0

    clock.time = write_after_first_page
    lines = map(json.loads, shell.run("export --prefix {k}").stdout.splitlines())
    assert [(line["key"], line.get("expires_at")) for line in lines] == [
        ("{k}a", "1970-01-01T00:00:10.000Z"),
        ("{k}c", None),
        ("{k}d", "1970-01-01T00:00:30.000Z"),
    ]


@pytest.mark.mostly_slow
def test_export_fails_if_it_cannot_know_the_expiry(
    shell: CliShell, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put("{k}", "", ttl=10)
    for option in ("--at 1m", "--format yaml --prefix a/"):
        assert "needs expiry times" in shell.run(f"export --with-ttl {option}", code=2).stderr
    monkeypatch.setattr(NodeDatabase, "get_key_expiry", lambda *_: None)
    monkeypatch.setattr(NodeDatabase, "make_listed_expiry_lookup", lambda _: None)
    assert "the export is incomplete" in shell.run("export", code=1).stderr


@pytest.mark.mostly_slow
@pytest.mark.parametrize("expires_at", ["2027-01-05T09:20:00", "2027-01-05 09-10", "soon", 5, None])
def test_import_rejects_an_invalid_expiry_time(shell: CliShell, expires_at: object) -> None:
    line = json.dumps({"key": "a", "value": "", "expires_at": expires_at})
    assert "nothing was imported: line 1" in shell.run("import keys -", line, code=1).stderr


def export_expiries(shell: CliShell, options: str) -> tuple[dict[str, tuple[float, str] | None], str]:
    """Return each exported key's expiry, in seconds after the store's start, with its TTL. Also stderr."""
    result = shell.run(f"export {options}")
    expiries = {}
    for line in map(json.loads, result.stdout.splitlines()):
        expiries[line["key"]] = None
        if "ttl" in line:
            expires_at_s = datetime.fromisoformat(line["expires_at"]).timestamp()
            expiries[line["key"]] = round(expires_at_s - START_MS / 1000), line["ttl"]
    return expiries, result.stderr


@pytest.mark.mostly_slow
def test_backup_and_store_export_the_same_keys_with_their_expiry(
    shell: CliShell, client: Client, clock: SimpleNamespace, tmp_path: Path
) -> None:
    clock.now_s = START_MS / 1000
    client.put("permanent", "")
    client.put("brief", "", ttl=10)
    client.put("{k}cart", "", ttl=90)
    client.put("{k}granted", "", lease=client.grant(90, key="{k}").lease)
    client.put("{k}shared/1", "", ttl=90)
    client.put("{k}shared/2", "", lease=client.get("{k}shared/1").lease)
    backup = f"--backup {tmp_path / 'all.snap'}"
    shell.run(f"backup {tmp_path / 'all.snap'}")
    leases = "Left out 3 keys with a lease.\n"
    expected = {"permanent": None, "brief": (10, "10000ms"), "{k}cart": (90, "90000ms")}
    for source in ("", backup):
        assert export_expiries(shell, source) == (expected, leases)
        assert export_expiries(shell, f"{source} --with-ttl") == (expected, leases)
        without_ttl = export_expiries(shell, f"{source} --without-ttl")
        assert without_ttl == ({"permanent": None}, f"{leases}Left out 2 keys with a TTL.\n")

    clock.now_s += 20
    del expected["brief"]
    ended = "Left out 1 key whose TTL has ended since the backup.\n"
    assert export_expiries(shell, backup) == (expected, leases + ended)


@pytest.mark.mostly_slow
def test_yaml_and_the_history_say_why_they_omit_keys_with_a_ttl(
    shell: CliShell, client: Client, clock: SimpleNamespace, tmp_path: Path
) -> None:
    client.put("{k}/permanent", "a")
    client.put("{k}/cart", "b", ttl=90)
    shell.run(f"backup {tmp_path / 'all.snap'}")
    shell.store.now_ms += 60_000
    for options, note in (
        ("--format yaml", "1 key with a TTL: YAML can't"),
        (f"--format yaml --backup {tmp_path / 'all.snap'}", "1 key with a TTL: YAML can't"),
        ("--at 30s", "1 key with a TTL or a lease: the history has no expiry times"),
    ):
        result = shell.run(f"export --prefix {{k}}/ {options}")
        assert ("permanent" in result.stdout, "cart" in result.stdout) == (True, False)
        assert note in result.stderr


@pytest.mark.mostly_slow
def test_rollback_names_the_commands_that_bring_back_keys_with_a_ttl(
    shell: CliShell, client: Client, clock: SimpleNamespace, tmp_path: Path
) -> None:
    clock.now_s = START_MS / 1000
    client.put("{k}/permanent", "old")
    client.put("{k}/cart", "books", ttl=90)
    shell.run(f"backup {tmp_path / 'all.snap'}")
    revision = client.put("{k}/permanent", "new").revision
    client.delete_prefix("{k}/")
    assert "export" not in shell.run(f"rollback {{k}}/permanent --to {revision} --dry-run").stderr
    for option in ("--dry-run", "--yes"):
        advice = shell.run(f"rollback --prefix {{k}}/ --to {revision} {option}").stderr.splitlines()
        export_command, import_command = (line.partition("raftkv ")[2] for line in advice[-3::2])
    clock.now_s += 20
    export_command, file_name = export_command.split(" >")
    exported = shell.run(export_command.replace("BACKUP", str(tmp_path / "all.snap")))
    (tmp_path / file_name).write_text(exported.stdout)
    shell.run(import_command.replace(file_name, str(tmp_path / file_name)))
    items = [(item.text, item.remaining_s and round(item.remaining_s)) for item in client.scan("{k}/")]
    assert items == [("books", 70), ("new", None)]


@pytest.mark.mostly_slow
def test_rollback_of_one_key_advises_no_import_of_all_keys_that_begin_like_it(
    shell: CliShell, client: Client
) -> None:
    revision = client.put("{k}/login/1", "", ttl=60).revision
    client.delete("{k}/login/1")
    advice = shell.run(f"rollback {{k}}/login/1 --to {revision} --dry-run").stderr
    assert "| raftkv import" not in advice
    assert "all keys with this prefix. Remove the lines" in advice


@pytest.mark.mostly_slow
def test_rollback_fails_if_the_deleted_keys_had_a_ttl(shell: CliShell, client: Client) -> None:
    revision = client.put("{k}/login", "", ttl=60).revision
    client.delete("{k}/login")
    command = f"rollback --prefix {{k}}/ --to {revision}"
    for options in (" --yes", " --yes --output json", ""):
        assert (
            "nothing was restored: the deleted keys had a TTL" in shell.run(command + options, code=1).stderr
        )
    shell.run(f"{command} --dry-run")


@pytest.mark.mostly_slow
def test_rollback_that_restores_other_keys_succeeds(shell: CliShell, client: Client) -> None:
    client.put("{k}/login", "", ttl=60)
    revision = client.put("{k}/permanent", "").revision
    client.delete_prefix("{k}/")
    assert "restored 1 key" in shell.run(f"rollback --prefix {{k}}/ --to {revision} --yes").stdout


@pytest.mark.mostly_slow
def test_live_keys_granted_leases_and_bookkeeping_fail_no_rollback(shell: CliShell, client: Client) -> None:
    running, ended = (client.grant(60, key="{k}").lease for _ in range(2))
    for key, lease in (("{k}/running", running), ("{k}/ended/1", ended), ("{k}/ended/2", ended)):
        client.put(key, "", lease=lease)
    client.put("rate-limiters/{k}/window", "", ttl=60)
    revision = client.put("{k}/live", "old", ttl=60).revision
    client.put("{k}/live", "new", ttl=60)
    client.put("{k}/created", "", ttl=60)
    client.delete("{k}/running")
    client.delete("rate-limiters/{k}/window")
    client.revoke(ended)
    for prefix, skipped in (("{k}/", 5), ("rate-limiters/{k}/", 1)):
        assert f"skipped {skipped}" in shell.run(f"rollback --prefix {prefix} --to {revision} --yes").stdout
