"""Commands of etcdctl, redis-cli and consul kv lead to commands of raftkv."""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run

ETCDCTL = {
    "get config/ --prefix": "list config/",
    "get --prefix config/ --keys-only --limit 5": "list config/ --keys-only --limit 5",
    "get '' --prefix --count-only": "list '' --count",
    "get a --from-key": "list --start a",
    "get a z": "list --start a --end z",
    "get k --rev=4": "get k --revision 4",
    "get k --print-value-only": "get k",
    "get k -w json": "get k --output json",
    "--endpoints=h:1 put k 'a b'": "put k 'a b' --endpoints h:1",
    "del k": "delete k",
    "del --prefix a/": "delete --prefix a/",
    "watch k --rev=3": "watch --key k --from 3",
    "watch --prefix a/ --rev 3 --prev-kv": "watch a/ --from 3 --prev",
    "txn -i": "txn --help",
    "lease timetolive 7 --keys": "lease get 7",
    "lease keep-alive 7": "lease keepalive 7",
    "member list -w table": "member list --output table",
    "member add n4 --peer-urls=https://h:2380 --learner": "member add n4 h:2380 --learner",
    "endpoint status --cluster --write-out=table": "status --discover --output table",
    "endpoint health": "status",
    "compaction 5": "status",
    "defrag": "status",
    "snapshot save new.db": "backup new.db",
    "snapshot status old.db": "snapshot verify old.db",
    "snapshot restore old.db --data-dir d": "restore --help",
    "elect e me": "election campaign e --value me",
    "move-leader n2": "transfer n2",
    "user add anna": "user set --help",
    "user get anna": "user list",
    "role get reader": "role list",
    "auth enable": "user credentials required",
    "version": "--version",
}
REDIS = {
    "set k v": "put k v",
    "set k v EX 60": "put k v --ttl 60s",
    "set k v NX PX 500": "put k v --if-absent --ttl 500ms",
    "setex k 60 v": "put k v --ttl 60s",
    "del k": "delete k",
    "del a b": "delete a",
    "keys *": "list '' --keys-only",
    "keys user:*": "list user: --keys-only",
    "keys": "list --keys-only",
    "scan 0 MATCH a* COUNT 10": "list a --keys-only",
    "exists k": "get k",
    "incr k": "txn -",
    "ttl k": "get k --output json",
    "expire k 60": "put k VALUE --ttl 60s",
    "hset user name ada": "put user/name ada",
    "hget user name": "get user/name",
    "hgetall user": "list user/",
    "mget a b": "txn --help",
    "ping": "health",
    "info replication": "status",
    "dbsize": "list --count",
    "monitor": "watch",
    "lpush mail hi": "queue put mail hi",
}
CONSUL = {
    "get -recurse a/": "list a/",
    "get -recurse": "list ''",
    "get -keys a/": "list a/ --keys-only --delimiter /",
    "get -detailed k": "get k --output json",
    "get -stale -http-addr=h:1 k": "get k --consistency stale --endpoints h:1",
    "put -cas -modify-index=7 k v": "put k v --if-revision 7",
    "put -cas -modify-index=0 k v": "put k v --if-absent",
    "delete -recurse a/": "delete --prefix a/",
    "delete -cas -modify-index=7 k": "delete k --if-revision 7",
    "export a/": "export --prefix a/",
    "import @old.db": "import keys old.db",
}
OTHERS = {
    "GET Key": "get Key",
    "--scan --pattern a*": "list a --keys-only",
    "kv get k": "get k",
    "kv put k v": "put k v",
    "kv put k @file": "put k -",
    "remove k": "delete k",
    "kv delete k": "delete k",
    "rm k": "delete k",
    "ls": "list",
    "edit k": "put k -",
    "whoami": "user list",
    "status -o json": "status --output json",
    "put k v --content-type a/b -o json": "put k v --content-type a/b --output json",
}


def shouted(line: str) -> str:
    name, space, rest = line.partition(" ")
    return name.upper() + space + rest


SUGGESTIONS = {
    **ETCDCTL,
    **REDIS,
    **{shouted(typed): ours for typed, ours in REDIS.items()},
    **CONSUL,
    **{f"kv {typed}": ours for typed, ours in CONSUL.items()},
    **OTHERS,
}


def error_of(line: str) -> str:
    result = CliRunner().invoke(main, shlex.split(line))
    assert result.exit_code == 2
    return result.stderr


def check_usage(line: str) -> None:
    """Raises ``click.UsageError`` unless raftkv accepts ``line``. It runs nothing."""
    command: click.Command | None = main
    words = shlex.split(line)
    while isinstance(command, click.Group) and not words[0].startswith("-"):
        command = command.get_command(click.Context(command), words.pop(0))
    assert command is not None
    with suppress(click.exceptions.Exit):
        command.make_context("raftkv", words).close()


@pytest.mark.parametrize(("typed", "ours"), SUGGESTIONS.items())
def test_the_suggestion_is_a_valid_command(
    typed: str, ours: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("old.db").touch()
    assert f"\n  raftkv {ours}\n" in error_of(typed)
    with CliRunner().isolation():
        check_usage(ours)


@pytest.mark.parametrize(
    "line", ["put k v --lease=7", "get k", "watch a/ --prefix", "lease grant 60", "lock l ls", "member list"]
)
def test_other_commands_of_etcdctl_need_no_suggestion(line: str) -> None:
    check_usage(line)


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("stauts", "Did you mean 'status'?"),
        ("kv put -flags=1 k v", "Leave it out, as in raftkv get KEY."),
        ("set k v XX", "Did you mean 'put'?"),
        ("del k --from-key", "Did you mean 'delete'?"),
        ("del k --user root:secret", "Did you mean 'delete'?"),
        ("get k -w yaml", "use --output json or --output table."),
        ("lock l ls -w json", "use --output json or --output table."),
        ("status now --timeout=1", "(now)"),
    ],
)
def test_nothing_is_left_out_of_a_suggestion(typed: str, hint: str) -> None:
    main.commands.clear()  # as in a new process
    assert error_of(typed).endswith(f"{hint}\n")


@pytest.mark.parametrize("line", ["list", "du", "delete", "delete --prefix", "export --prefix"])
def test_a_star_is_no_wildcard(node: RestNode, line: str) -> None:
    run(node, "put", "config/a", "1")
    assert "use --prefix config/\n" in run(node, *line.split(), "config/*").stderr
    assert run(node, "get", "config/a").stdout == "1"
    assert "wildcard" not in run(node, *line.split(), "config/").stderr


@pytest.mark.parametrize("key", ["config/", "config/*"])
def test_getting_a_folder_leads_to_the_list(node: RestNode, key: str) -> None:
    assert run(node, "get", key).stderr.endswith("run raftkv list config/\n")
