"""Options and parameter types of several commands."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource

import raftkv
from raftkv.base.consistency_hints import CONSISTENCY_HINTS
from raftkv.base.timestamps import TIME_FORMATS_HELP, reject_future_time_of_day
from raftkv.cli.config_file import get_config_key
from raftkv.cli.output import translate_client_errors
from raftkv.cli.units import parse_duration
from raftkv.client import encoding
from raftkv.client.encoding import decode_key, encode_point_in_time
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from raftkv.client.http.endpoints import DEFAULT_ENDPOINTS, EndpointPool

# Commands report their own errors. Those that run for long also show the client's log (``client_log.py``).
logging.getLogger("raftkv.client").addHandler(logging.NullHandler())

MAX_DURATION_S = 365 * 86_400.0
MAX_TIMEOUT_S = 3600.0

# How long a command that waits for a change keeps looking for another node.
FAILOVER_TIMEOUT_S = 60.0

CommandT = TypeVar("CommandT", bound=Callable[..., Any])


class ConsistencyChoice(click.Choice):  # type: ignore[type-arg]  # not generic in click 8.1
    """A choice of consistency levels, whose error names the equivalent of ``strong`` or ``eventual``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if hint := CONSISTENCY_HINTS.get(str(value).lower()):
            self.fail(f"{value!r} is not one of {', '.join(map(repr, self.choices))}. {hint}", param, ctx)
        return super().convert(value, param, ctx)


def parse_bounded_duration(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    """Parse a duration of more than 0 and at most a year, in seconds. See ``raftkv.base.durations``."""
    found = parse_duration(value)
    if not 0 < found <= MAX_DURATION_S:
        raise click.BadParameter(f"{value!r} must be more than 0 and at most 365d")
    return found


def _parse_timeout(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    if not 0 < (found := parse_duration(value)) <= MAX_TIMEOUT_S:
        raise click.BadParameter(f"{value!r} must be more than 0 and at most 1h")
    return found


def parse_wait_time(ctx: click.Context, parameter: click.Parameter, value: str | None) -> float:
    """Parse a duration of 0 or more, in seconds. It is infinite if the option isn't given."""
    return inf if value is None else parse_duration(value)


def parse_time_limit(ctx: click.Context, parameter: click.Parameter, value: str | None) -> float:
    """Parse a duration as ``parse_wait_time`` does, but reject 0."""
    if not (found := parse_wait_time(ctx, parameter, value)):
        raise click.BadParameter(f"{value!r} must be more than 0")
    return found


def normalize_duration(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Parse a duration, and return it as text for a node. The node checks the upper limit."""
    if value is None:
        return None
    if not round((found_s := parse_duration(value)) * 1000):
        raise click.BadParameter(f"{value!r} must be at least 1ms")
    return encoding.encode_duration(found_s)


def parse_endpoints(ctx: click.Context, parameter: click.Parameter, value: Any) -> tuple[str, ...]:
    """Parse URLs that are separated by commas, or a list from a TOML file. Duplicates are removed."""
    parts = value if isinstance(value, list | tuple) else str(value).split(",")
    try:
        return EndpointPool([str(part) for part in parts]).all
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parse_bytes(ctx: click.Context, parameter: click.Parameter, value: str | None) -> bytes | None:
    """Return the argument's bytes, which may not be UTF-8."""
    return None if value is None else os.fsencode(value)


def parse_key(ctx: click.Context, parameter: click.Parameter, value: str) -> bytes:
    if not value:
        raise click.BadParameter("a key must not be empty")
    return os.fsencode(value)


def parse_name(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    """Parse the name of a lock, an election or a service. Bytes that aren't UTF-8 are preserved."""
    return decode_key(parse_key(ctx, parameter, value))


def _export_to_environment(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    """Put a file option into the environment while the command runs.

    All clients of this process find it there, and so does the command that ``raftkv lock`` runs.
    """
    if value is None:
        return
    assert isinstance(parameter, click.Option)
    name = f"RAFTKV_{get_config_key(parameter).upper()}"
    before = os.environ.copy()
    os.environ[name] = str(value.absolute())
    is_argument = ctx.get_parameter_source(str(parameter.name)) is ParameterSource.COMMANDLINE
    if name == TOKEN_FILE_VARIABLE and is_argument:
        # A token in the environment would take precedence over the file.
        os.environ.pop(TOKEN_VARIABLE, None)

    def restore() -> None:
        for each in {name, TOKEN_VARIABLE}:
            if each in before:
                os.environ[each] = before[each]
            else:
                os.environ.pop(each, None)

    ctx.call_on_close(restore)


def _make_file_option(name: str, what: str) -> Callable[[CommandT], CommandT]:
    kind = click.Path(exists=True, dir_okay=False, path_type=Path)
    return click.option(name, type=kind, callback=_export_to_environment, expose_value=False, help=what)


def combine_options(*options: Callable[[Any], Any]) -> Callable[[CommandT], CommandT]:
    """Combine several options into one decorator. The help shows them in the given order."""

    def decorate(command: CommandT) -> CommandT:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


endpoints_option = combine_options(
    click.option(
        "--endpoints",
        type=click.UNPROCESSED,
        callback=parse_endpoints,
        default=DEFAULT_ENDPOINTS,
        show_default="http://127.0.0.1:8001, and ports 8002 and 8003",
        metavar="URL,URL,...",
        help="URLs of the nodes, tried in this order.",
    ),
    _make_file_option("--ca", "For https: the CA that signs the nodes' certificates, in PEM format."),
    _make_file_option("--cert", "For https: your certificate, in PEM format."),
    _make_file_option("--cert-key", "The private key of --cert."),
    _make_file_option("--token-file", "Your access token, for a cluster that requires credentials."),
)

replicated_option = click.option(
    "--replicated",
    type=click.Choice(["majority", "all"]),
    default="majority",
    help="How many members must have the write before it returns. With all, even stale reads show it.",
)
idempotency_key_option = click.option(
    "--idempotency-key",
    metavar="ID",
    help="A unique id of this write. Retries with the same id within an hour are applied only once.",
)


def timeout_option(default: str, what: str) -> Callable[[CommandT], CommandT]:
    """Return the option ``--timeout``, which a command gets as ``timeout_s``."""
    return click.option(
        "--timeout", "timeout_s", callback=_parse_timeout, default=default, metavar="DURATION", help=what
    )


def ttl_option(what: str) -> Callable[[CommandT], CommandT]:
    """Return the option ``--ttl`` for a lease that this process renews. A command gets it as ``ttl_s``."""
    return click.option(
        "--ttl", "ttl_s", callback=parse_bounded_duration, default="10s", metavar="DURATION", help=what
    )


def lease_option(what: str, *, required: bool = False) -> Callable[[CommandT], CommandT]:
    return click.option("--lease", type=click.IntRange(min=1), metavar="ID", required=required, help=what)


def _parse_point_in_time(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    if value is None:
        return None
    try:
        reject_future_time_of_day(value)
        return encode_point_in_time(value)
    except ValueError as error:
        raise click.BadParameter(
            str(error).replace(TIME_FORMATS_HELP, f"a revision, {TIME_FORMATS_HELP}")
        ) from None


def point_in_time_option(
    *names: str, help_text: str, required: bool = False
) -> Callable[[CommandT], CommandT]:
    """Return an option for a moment. A command gets its value as the text to send to a node."""
    text = f"{help_text}. MOMENT is a revision, {TIME_FORMATS_HELP}."
    return click.option(*names, callback=_parse_point_in_time, metavar="MOMENT", required=required, help=text)


limit_option = click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Exit after N changes.")


output_option = click.option(
    "--output",
    type=click.Choice(["table", "json"]),
    default="table",
    help="Output format. A table becomes plain text when it is piped.",
)


def connect(endpoints: Sequence[str], timeout_s: float, *, idempotent: bool = False) -> raftkv.Client:
    """Return a client for a command, which must close it. Credentials and TLS files are in the environment.

    By default, the client generates no idempotency keys, because nodes would keep a key for each command. So
    a write that may have been applied is retried only if the user has given a key.

    The client uses no WebSocket. Its library would slow down the start of each command, and a worker spends
    far more time on starting its programs than on its calls.
    """
    return raftkv.Client(
        list(endpoints), timeout=timeout_s, idempotent=idempotent, learn=False, websocket=False
    )


def pass_client(
    timeout: str, what: str, *, writes: bool
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds ``--endpoints``, ``--output`` and ``--timeout`` to a command.

    ``timeout`` and ``what`` are the default and the help of ``--timeout``. The command gets a ``client`` and
    the ``output`` format. Its errors become messages and exit codes: see ``translate_client_errors``.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(*, endpoints: tuple[str, ...], timeout_s: float, **rest: Any) -> None:
            with translate_client_errors(endpoints, writes=writes), connect(endpoints, timeout_s) as client:
                command(client=client, **rest)

        return endpoints_option(timeout_option(timeout, what)(output_option(run)))

    return decorate


read_options = pass_client("5s", "Give up after this time.", writes=False)
write_options = pass_client("5s", "Give up after this time.", writes=True)


class SubprocessCommand(click.Command):
    """A command that runs the program in its last argument, ``command``.

    If there is a ``--``, ``command`` must be exactly what follows it, so that a missing or surplus argument
    can't change which program runs.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        after = args[args.index("--") + 1 :] if "--" in args else None
        rest = super().parse_args(ctx, args)
        if after is not None and not ctx.resilient_parsing:
            command = ctx.params["command"]
            if len(command) > len(after):
                ctx.fail(f"Got the unexpected argument {command[0]!r} before --.")

            # Another argument may follow the -- if it begins with a dash, because it can't be given
            # otherwise.
            if len(command) < len(after) and not after[0].startswith("-"):
                ctx.fail("Only COMMAND comes after --: an argument is missing before it.")
        return rest
