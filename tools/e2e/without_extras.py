"""Run every command in an installation without extras, against nodes of this checkout.

``scripts/e2e packages`` installs the wheel, and passes the path of its ``raftkv`` program. Commands import
much of their code only when they run, so ``--help`` wouldn't reveal a missing dependency. Each command must
behave as usual, or say which extra it needs. A command that isn't run here fails the check.
"""

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click

from raftkv.cli import main as cli
from raftkv.errors import format_install_hint
from raftkv.testing import LocalCluster
from tools.harness.waiting import DEADLINE_S

_HISTORY = '{"client": "c1", "op": "put", "key": "a", "value": "1", "call": 0.1, "outcome": "unknown"}'
_UNUSED_ADDRESS = "127.0.0.1:1"
_NEW_NODE = f"--id n1 --cluster n1={_UNUSED_ADDRESS}"

# The commands that need an extra, and its name.
_EXTRAS = {
    f"serve {_NEW_NODE} --data-dir new": "server",
    f"recover {_NEW_NODE} --data-dir restored --new-data-dir new": "server",
    "snapshot verify saved.backup --restore": "server",
    "local": "server",
    "playground": "server",
    "simulate": "server",
    "compare": "server",
    "trace keys.jsonl": "server",
    f"import etcd http://{_UNUSED_ADDRESS}": "etcd",
    "import etcd-snapshot saved.backup": "etcd",
    "import finish": "etcd",
    "backup --follow continuous": "backup",
    "backup s3://bucket/saved.backup": "backup",
    "snapshot verify s3://bucket/saved.backup": "backup",
    "snapshot extract restored extracted.backup": "backup",
    "cert certificates": "cert",
}


class Shell:
    """Runs the installed program in ``directory``, and records the command lines."""

    def __init__(self, program: Path, directory: Path, endpoints: str) -> None:
        self.directory = directory
        self.lines: list[str] = []
        self._program = program
        self._environment = os.environ | {"RAFTKV_ENDPOINTS": endpoints}

    def run(self, line: str, *, stdin: str = "") -> str:
        """Run a command that must succeed, and return its standard output."""
        result = self._execute(line, stdin)
        assert result.returncode == 0, f"raftkv {line} exited with {result.returncode}:\n{result.stderr}"
        return result.stdout.strip()

    def fail(self, line: str, message: str) -> None:
        """Run a command that must fail with ``message``."""
        result = self._execute(line, "")
        failure = f"raftkv {line} must fail with {message!r}, but printed:\n{result.stdout}{result.stderr}"
        assert result.returncode != 0, failure
        assert message in result.stderr, failure

    def _execute(self, line: str, stdin: str) -> subprocess.CompletedProcess[str]:
        self.lines.append(line)
        result = subprocess.run(
            [self._program, *shlex.split(line)],
            cwd=self.directory,
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert "Traceback" not in result.stderr, f"raftkv {line} crashed:\n{result.stderr}"
        return result


def check_keys(shell: Shell) -> None:
    shell.run("put config/color red")
    shell.run("put config/color blue")
    assert shell.run("get config/color") == "blue"
    shell.run("list --output table")
    shell.run("watch --from 1 --limit 1")
    shell.run("history config/color")
    shell.run("diff config/color --from 1")
    shell.run("rollback config/color --to 1 --yes")
    (shell.directory / "settings.yaml").write_text("size: 3\n")
    shell.run("sync config/ settings.yaml --yes")
    shell.run("exec --prefix config/ true")
    shell.run("txn -", stdin='{"then": [{"put": {"key": "a", "value": "1"}}]}')
    shell.run("batch -", stdin='{"ops": [{"put": {"key": "b", "value": "2"}}]}')
    shell.run("increment visits --max 10")
    shell.run("du")
    shell.run("put login ada --ttl 1h")
    shell.run("touch login")
    (shell.directory / "keys.jsonl").write_text(shell.run("export"))
    shell.run("import keys keys.jsonl")
    shell.run("delete a")
    shell.run("purge a")


def check_coordination(shell: Shell) -> None:
    shell.run("lock deploy --limit 2 true")
    shell.run("cron --list")
    for option in ("--pause", "--resume", "--trigger"):
        shell.fail(f"cron nightly {option}", "there is no schedule")
    shell.fail("partitions workers", "no worker has joined yet")
    lease = shell.run("lease grant 10m")
    shell.run(f"lease get {lease}")
    shell.run(f"lease keepalive {lease}")
    shell.run("lease list")
    shell.run(f"election campaign primary --lease {lease}")
    shell.run(f"election proclaim primary host-1 --lease {lease}")
    shell.run("election leader primary")
    shell.run("election observe primary --limit 1")
    shell.run(f"election resign primary --lease {lease}")
    shell.run(f"service register web host-1:80 --id first --lease {lease}")
    shell.run("service list")
    shell.run("service watch web --limit 1")
    shell.run("service remove web first")
    shell.run(f"lease revoke {lease}")


def check_queues(shell: Shell) -> None:
    shell.run("queue put mail hello --id first")
    shell.run("queue show mail first")
    shell.run("queue pause mail")
    shell.run("queue resume mail")
    shell.run("queue limit mail 2")
    shell.run("queue work mail --max-jobs 1 --max-attempts 1 false")
    shell.run("queue failed mail")
    shell.run("queue retry mail first")
    shell.run("queue list")
    shell.run("queue jobs mail")
    shell.run("queue jobs mail --state finished")
    shell.run("queue cancel mail first")
    shell.run("queue clear mail --yes")


def check_accounts(shell: Shell) -> None:
    shell.run("role set reader read:config/")
    shell.run("role grant reader watch:config/")
    shell.run("role revoke reader watch:config/")
    shell.run("role list")
    shell.run("user set ada --role reader")
    shell.run("user list")
    shell.run("user credentials optional")
    token_id = json.loads(shell.run("token create ada --output json"))["id"]
    shell.run("token list")
    shell.run(f"token delete {token_id}")
    shell.run("user delete ada")
    shell.run("role delete reader")
    shell.run("tenant create acme/ --max-bytes 1MiB")
    shell.run("tenant erase acme/ --yes")


def check_backups(shell: Shell, endpoints: str) -> None:
    shell.run("snapshot take")
    shell.run("backup saved.backup")
    shell.run("snapshot verify saved.backup")
    assert "config/color" in shell.run("export --backup saved.backup")
    shell.run(f"restore saved.backup {_NEW_NODE} --data-dir restored")
    # Named like a scheduled backup.
    shell.run("backup raftkv-20270101T000000Z.snap")
    shell.run("snapshot list .")

    source = shell.directory / "saved.backup"
    shell.fail(f"kubernetes prepare raftkv --replicas 3 --endpoints {endpoints}", "must run in a pod")
    shell.run(f"kubernetes verify-backup --restore-from {source} --endpoints {endpoints}")
    options = ["--restore-from", str(source)]
    with LocalCluster(1, directory=shell.directory / "stopped", options=options) as restored:
        shell.run(f"kubernetes wait-for-restore --restore-from {source} --endpoints {restored.endpoints}")
    shell.run("wal verify stopped/n1")
    shell.run("wal dump stopped/n1")


def check_administration(shell: Shell) -> None:
    shell.run("status")
    shell.run("health --ready")
    shell.run("top")
    shell.run("slow")
    shell.run("members")
    shell.run("member list")
    shell.run("transfer n1")
    shell.run(f"member add n2 {_UNUSED_ADDRESS} --learner")
    shell.run("member move n2 127.0.0.1:2")
    shell.fail("member promote n2", "has not registered")
    shell.run("member remove n2")
    shell.fail(f"member replace n2 n3 {_UNUSED_ADDRESS}", "not a voter")


def check_shards(shell: Shell, second_group_endpoints: str) -> None:
    shell.run("shards pins")
    shell.run(f"shards add g2 {second_group_endpoints} --yes")
    shell.run("shards move 7 g2")
    shell.run("shards abort 7")
    shell.run("shards where config/color")
    shell.run("shards show")
    shell.run("shards busiest")
    shell.run("shards rebalance --dry-run")
    shell.fail("shards confirm", "nothing to confirm")
    shell.run("shards remove g2")


def check_extra_hints(shell: Shell) -> None:
    for line, extra in _EXTRAS.items():
        shell.fail(line, format_install_hint(extra))


def check_tools(shell: Shell) -> None:
    shell.run("--help")
    shell.run("completion bash")
    shell.run("verify -", stdin=_HISTORY)
    shell.run("bench --time 1s --clients 1 --keys 10")


def iter_commands(group: click.Group, prefix: str = "") -> Iterator[str]:
    """Yield the full name of each command, such as ``queue put``."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from iter_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, LocalCluster(1) as home, LocalCluster(1) as second_group:
        shell = Shell(Path(sys.argv[1]).absolute(), Path(directory), home.endpoints)
        check_keys(shell)
        check_coordination(shell)
        check_queues(shell)
        check_accounts(shell)
        check_backups(shell, home.endpoints)
        check_administration(shell)
        check_tools(shell)
        check_extra_hints(shell)
        check_shards(shell, second_group.endpoints)

    commands = list(iter_commands(cli))
    missed = [name for name in commands if not any(f"{line} ".startswith(f"{name} ") for line in shell.lines)]
    assert not missed, f"these commands weren't run: {missed}. Add them to {__file__}"
    print(f"without extras, each of {len(commands)} commands works, or says which extra it needs")


if __name__ == "__main__":
    main()
