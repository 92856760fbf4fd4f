"""The ``raftkv`` command.

Rules: a command's module is imported only when the command is run, so that commands start fast. Output is a
table with colours on a terminal, plain lines in a pipe, and JSON on request. An error is one line on stderr.
"""

from __future__ import annotations

import click

from raftkv import __version__
from raftkv.cli.group import CommandGroup
from raftkv.cli.settings import config_option
from raftkv.compiled import IS_COMPILED

COMMANDS = {
    "serve": "raftkv.cli.serve:serve",
    "local": "raftkv.cli.local:local",
    "playground": "raftkv.cli.playground:playground",
    "cert": "raftkv.cli.cert:cert",
    "put": "raftkv.cli.kv:put",
    "get": "raftkv.cli.kv:get",
    "delete": "raftkv.cli.kv:delete",
    "list": "raftkv.cli.kv:list_keys",
    "watch": "raftkv.cli.watch:watch",
    "lease": "raftkv.cli.lease:lease",
    "lock": "raftkv.cli.lock:lock",
    "election": "raftkv.cli.election:election",
    "service": "raftkv.cli.service:service",
    "partitions": "raftkv.cli.partitions:partitions",
    "txn": "raftkv.cli.txn:txn",
    "batch": "raftkv.cli.txn:batch",
    "user": "raftkv.cli.accounts:user",
    "role": "raftkv.cli.accounts:role",
    "token": "raftkv.cli.accounts:token",
    "status": "raftkv.cli.status:status",
    "health": "raftkv.cli.status:health",
    "backup": "raftkv.cli.backup:backup",
    "restore": "raftkv.cli.restore:restore",
    "snapshot": "raftkv.cli.restore:snapshot",
    "import": "raftkv.cli.importing:import_data",
    "recover": "raftkv.cli.recover:recover",
    "transfer": "raftkv.cli.members:transfer",
    "members": "raftkv.cli.members:members",
    "member": "raftkv.cli.members:member",
    "shards": "raftkv.cli.shards:shards",
    "wal": "raftkv.cli.wal:wal",
    "verify": "raftkv.cli.verify:verify",
    "simulate": "raftkv.cli.simulate:simulate",
    "compare": "raftkv.cli.compare:compare",
    "trace": "raftkv.cli.trace:trace",
    "bench": "raftkv.cli.bench:bench",
    "completion": "raftkv.cli.completion:completion",
}
_BUILD = " (compiled)" if IS_COMPILED else ""


@click.group(
    cls=CommandGroup,
    commands_at=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"]},
    params=[config_option(from_environment=True)],
)
@click.version_option(__version__ + _BUILD, prog_name="raftkv", message="%(prog)s %(version)s")
def main() -> None:
    """A replicated, durable, linearizable key-value store.

    Options can also be set in the environment (RAFTKV_DATA_DIR: --data-dir) or in a TOML file (--config): at
    its top for all commands, or in a table for one, such as [serve]. The command line takes precedence over
    the environment, and the environment over the file.

    \b
    Exit codes:
      0  success
      1  rejected, failed or not found
      2  usage error
      3  outcome unknown: the write may have been applied
      4  no quorum
    """
