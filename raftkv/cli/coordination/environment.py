"""``raftkv exec --prefix PREFIX -- COMMAND``: run a command with keys as its environment variables."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from math import inf

import click

from raftkv import Client, Item, View
from raftkv.base.text import format_over_limit
from raftkv.cli.client_log import show_client_warnings, warn
from raftkv.cli.coordination.supervision import SupervisionLimits, init_supervisor, supervision_options
from raftkv.cli.data.changes import is_sync_message
from raftkv.cli.options import SubprocessCommand, parse_wait_time, read_options
from raftkv.cli.output import CliError
from raftkv.cli.prefixes import warn_about_wildcard
from raftkv.client.encoding import to_directory_prefix

# Linux starts no program with a longer environment variable.
_MAX_VARIABLE_BYTES = 128 << 10

# A restart waits at most this many settle times. Otherwise, a key that keeps changing would prevent it.
_MAX_SETTLE_TIMES = 10


@click.command("exec", cls=SubprocessCommand)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--prefix",
    "prefixes",
    required=True,
    multiple=True,
    metavar="PREFIX",
    help="Use the keys below PREFIX, such as config/. If you give several, later ones take precedence.",
)
@click.option(
    "--settle",
    "settle_s",
    callback=parse_wait_time,
    default="1s",
    metavar="DURATION",
    help="Restart COMMAND once the keys have been unchanged for this long. If they keep changing, restart "
    "it after ten times as long.",
)
@supervision_options
@read_options
def exec_command(
    *,
    command: tuple[str, ...],
    prefixes: tuple[str, ...],
    settle_s: float,
    supervision: SupervisionLimits,
    client: Client,
    output: str,
) -> None:
    """Run COMMAND with keys as environment variables.

    With --prefix config or config/, the key config/db/host becomes DB_HOST. COMMAND is restarted when the
    keys change. It continues while no node answers, or access is denied. Whoever can write the keys
    controls it, for example through PATH.

    If two keys of a prefix give the same name, or a value has a NUL byte or over 128 KiB, COMMAND isn't
    started. If that happens later, it keeps its variables.

    Returns the exit code of COMMAND.
    """
    for prefix in prefixes:
        warn_about_wildcard(os.fsencode(prefix))
    init_supervisor()
    from raftkv.cli.coordination.child import POLL_S, supervise_command  # noqa: PLC0415 - it needs Unix

    with ExitStack() as stack:
        folders = [
            _WatchedPrefix(each, stack.enter_context(client.view(each)))
            for each in map(to_directory_prefix, prefixes)
        ]
        stack.enter_context(show_client_warnings())
        wanted = _DebouncedEnvironment(folders, settle_s)
        while True:
            given = wanted.variables
            restarts = False
            with supervise_command(
                command, given, grace_s=supervision.grace_s, time_limit_s=supervision.time_limit_s
            ) as running:
                while (code := running.wait(POLL_S)) is None:
                    wanted.update()
                    if wanted.variables != given and not running.is_stopping:
                        warn("The keys have changed: restarting the command")
                        restarts = True
                        running.stop()
            if running.stop_requested or not restarts:
                sys.exit(code)


class _WatchedPrefix:
    """The keys below one prefix, as they were last seen."""

    def __init__(self, prefix: str, view: View) -> None:
        self.prefix = prefix
        self._view = view
        self.items = view.copy()
        if not self.items:
            warn(f"Warning: there are no keys below {prefix!r}")

    def refresh(self) -> bool:
        former, self.items = self.items, self._view.copy()
        return self.items != former


class _DebouncedEnvironment:
    """The environment variables from the folders' keys. ``variables`` has them once the keys stop changing.

    The constructor raises ``CliError`` if the keys can't be variables.
    """

    def __init__(self, folders: Sequence[_WatchedPrefix], settle_s: float) -> None:
        self._prefixes = folders
        self._settle_s = settle_s
        self._settles_at_s = self._overdue_at_s = inf
        self.variables = self._build_variables()

    def update(self) -> None:
        for folder in self._prefixes:
            if folder.refresh():
                self._settles_at_s = time.monotonic() + self._settle_s
                self._overdue_at_s = min(
                    self._overdue_at_s, time.monotonic() + _MAX_SETTLE_TIMES * self._settle_s
                )
        if time.monotonic() >= min(self._settles_at_s, self._overdue_at_s):
            self._settles_at_s = self._overdue_at_s = inf
            try:
                self.variables = self._build_variables()
            except CliError as failure:
                warn(f"The command keeps its variables: {failure.message}")

    def _build_variables(self) -> dict[str, str]:
        values: dict[str, bytes] = {}
        for folder in self._prefixes:
            values |= _keys_to_variables(folder.items, folder.prefix)

        # The other half is left for the arguments and the other variables.
        most_bytes = os.sysconf("SC_ARG_MAX") // 2
        if (size_bytes := sum(len(name) + len(value) + 10 for name, value in values.items())) > most_bytes:
            raise CliError(f"as variables, the keys are {format_over_limit(size_bytes, most_bytes)}")
        return {name: os.fsdecode(value) for name, value in values.items()}


def _keys_to_variables(items: Mapping[str, Item], prefix: str) -> dict[str, bytes]:
    """Return the keys' values by variable name. Raises ``CliError`` if a key can't be a variable."""
    keys: dict[str, str] = {}
    for key in sorted(items.keys() - {prefix}):
        if is_sync_message(items[key]):
            continue
        name = re.sub("[^A-Za-z0-9]", "_", key.removeprefix(prefix).lstrip("/")).upper()
        if (other := keys.setdefault(name, key)) != key:
            raise CliError(f"the keys {other!r} and {key!r} would both be {name}: delete one")
        if (
            not name
            or b"\0" in items[key].value
            or len(name) + len(items[key].value) + 2 > _MAX_VARIABLE_BYTES
        ):
            raise CliError(
                f"the key {key!r} can't be a variable: that needs a name, no NUL, and at most 128 KiB"
            )
    return {name: items[key].value for name, key in keys.items()}
