"""Click options, parameter callbacks and decorators that several commands share."""

import functools
import logging
import os
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

import raftkv
from raftkv.base.timestamps import TIME_FORMATS_HELP, reject_future_time_of_day
from raftkv.cli.config_file import get_config_key
from raftkv.cli.output import translate_client_errors, translate_value_errors
from raftkv.cli.repeated_options import OverridableOption
from raftkv.cli.units import parse_duration
from raftkv.client import encoding
from raftkv.client.encoding import decode_key, encode_point_in_time
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from raftkv.client.http.endpoints import DEFAULT_ENDPOINTS, EndpointPool
from raftkv.client.http.tls import TlsSettings
from raftkv.protocol.consistency_hints import CONSISTENCY_HINTS

# Silence the client's log, because commands report errors themselves. Long-running commands opt in to showing
# it (``client_log.py``).
logging.getLogger("raftkv.client").addHandler(logging.NullHandler())

MAX_DURATION_S = 365 * 86_400.0
MAX_TIMEOUT_S = 3600.0

# How long a command that waits for a change keeps trying to fail over to another node.
FAILOVER_TIMEOUT_S = 60.0


class ConsistencyChoice(click.Choice):  # type: ignore[type-arg]  # not generic in click 8.1
    """A choice of consistency levels. For ``strong`` or ``eventual``, the error names raftkv's equivalent."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if hint := CONSISTENCY_HINTS.get(str(value).lower()):
            self.fail(f"{value!r} is not one of {', '.join(map(repr, self.choices))}. {hint}", param, ctx)
        return super().convert(value, param, ctx)


def parse_duration_up_to_one_year(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    """Parse a positive duration of at most a year, and return seconds. See ``raftkv.base.durations``."""
    duration_s = parse_duration(value)
    if not 0 < duration_s <= MAX_DURATION_S:
        raise click.BadParameter(f"{value!r} must be more than 0 and at most 365d")
    return duration_s


def _parse_timeout(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    timeout_s = parse_duration(value)
    if not 0 < timeout_s <= MAX_TIMEOUT_S:
        raise click.BadParameter(f"{value!r} must be more than 0 and at most 1h")
    return timeout_s


def parse_duration_or_infinity(ctx: click.Context, parameter: click.Parameter, value: str | None) -> float:
    """Parse a non-negative duration, and return seconds, or infinity if the option is omitted."""
    return inf if value is None else parse_duration(value)


def parse_positive_duration_or_infinity(
    ctx: click.Context, parameter: click.Parameter, value: str | None
) -> float:
    """Parse a positive duration, and return seconds, or infinity if the option is omitted."""
    duration_s = parse_duration_or_infinity(ctx, parameter, value)
    if not duration_s:
        raise click.BadParameter(f"{value!r} must be more than 0")
    return duration_s


def parse_duration_for_api(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Parse a duration, and return it in the API's text format. The node checks the upper limit."""
    if value is None:
        return None
    duration_s = parse_duration(value)
    if round(duration_s * 1000) == 0:
        raise click.BadParameter(f"{value!r} must be at least 1ms")
    return encoding.encode_duration(duration_s)


def parse_endpoints(ctx: click.Context, parameter: click.Parameter, value: Any) -> tuple[str, ...]:
    """Parse the URLs of nodes. The TLS options are eager, so they are already in the environment."""
    return parse_urls(value, TlsSettings.from_args_or_env())


def parse_urls(value: Any, tls: TlsSettings) -> tuple[str, ...]:
    """Parse comma-separated URLs, or a list from a TOML file. Duplicates are removed."""
    parts = value if isinstance(value, list | tuple) else str(value).split(",")
    with translate_value_errors():
        return EndpointPool([str(part) for part in parts], tls.default_scheme).all


def parse_raw_bytes(ctx: click.Context, parameter: click.Parameter, value: str | None) -> bytes | None:
    """Return the argument's raw bytes, which don't have to be valid UTF-8."""
    return None if value is None else os.fsencode(value)


def parse_key(ctx: click.Context, parameter: click.Parameter, value: str) -> bytes:
    if not value:
        raise click.BadParameter("a key must not be empty")
    return os.fsencode(value)


def parse_resource_name(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    """Parse the name of a lock, an election or a service. Bytes that aren't UTF-8 are preserved."""
    return decode_key(parse_key(ctx, parameter, value))


def _export_to_environment(ctx: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    """Export a file option as an environment variable while the command runs.

    This makes the path available to all clients in this process, and to the child process of ``raftkv lock``.
    """
    if value is None:
        return
    assert isinstance(parameter, click.Option)
    option_variable = f"RAFTKV_{get_config_key(parameter).upper()}"
    saved_environ = os.environ.copy()
    os.environ[option_variable] = str(value.absolute())
    is_from_command_line = ctx.get_parameter_source(str(parameter.name)) is ParameterSource.COMMANDLINE
    if option_variable == TOKEN_FILE_VARIABLE and is_from_command_line:
        # A token in the environment would take precedence over the file.
        os.environ.pop(TOKEN_VARIABLE, None)

    def restore_environment() -> None:
        for variable in {option_variable, TOKEN_VARIABLE}:
            if variable in saved_environ:
                os.environ[variable] = saved_environ[variable]
            else:
                os.environ.pop(variable, None)

    ctx.call_on_close(restore_environment)


def _make_env_var_path_option[CommandT: Callable[..., Any]](
    name: str, help_text: str
) -> Callable[[CommandT], CommandT]:
    """Return an option whose path goes into ``RAFTKV_<OPTION>``, instead of to the command's function."""
    path_type = click.Path(exists=True, dir_okay=False, path_type=Path)
    return click.option(
        name,
        type=path_type,
        callback=_export_to_environment,
        expose_value=False,
        is_eager=True,
        help=help_text,
    )


def combine_options[CommandT: Callable[..., Any]](
    *options: Callable[[Any], Any],
) -> Callable[[CommandT], CommandT]:
    """Combine several options into one decorator. The help shows them in the given order."""

    def decorate(command: CommandT) -> CommandT:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


# Adds ``--endpoints``, and the TLS and credential options for connecting to them.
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
    _make_env_var_path_option("--ca", "For https: the CA that signs the nodes' certificates, in PEM format."),
    _make_env_var_path_option("--cert", "For https: your certificate, in PEM format."),
    _make_env_var_path_option("--cert-key", "The private key of --cert."),
    _make_env_var_path_option("--token-file", "Your access token, for a cluster that requires credentials."),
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


def timeout_option[CommandT: Callable[..., Any]](
    default: str, help_text: str
) -> Callable[[CommandT], CommandT]:
    """Return the ``--timeout`` option, which is passed to the command as ``timeout_s``."""
    return click.option(
        "--timeout",
        "timeout_s",
        cls=OverridableOption,
        callback=_parse_timeout,
        default=default,
        metavar="DURATION",
        help=help_text,
    )


def ttl_option[CommandT: Callable[..., Any]](help_text: str) -> Callable[[CommandT], CommandT]:
    """Return the ``--ttl`` option, passed as ``ttl_s``, for a lease that this process renews."""
    return click.option(
        "--ttl",
        "ttl_s",
        callback=parse_duration_up_to_one_year,
        default="10s",
        metavar="DURATION",
        help=help_text,
    )


def lease_option[CommandT: Callable[..., Any]](
    help_text: str, *, required: bool = False
) -> Callable[[CommandT], CommandT]:
    return click.option(
        "--lease", type=click.IntRange(min=1), metavar="ID", required=required, help=help_text
    )


def _parse_point_in_time(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    if value is None:
        return None
    try:
        reject_future_time_of_day(value)
        return encode_point_in_time(value)
    except ValueError as error:
        # The parser's message lists only time formats, but this option also accepts a revision.
        raise click.BadParameter(
            str(error).replace(TIME_FORMATS_HELP, f"a revision, {TIME_FORMATS_HELP}")
        ) from None


def point_in_time_option[CommandT: Callable[..., Any]](
    *names: str, help_text: str, required: bool = False
) -> Callable[[CommandT], CommandT]:
    """Return a point-in-time option, whose value is passed to the command in the API's text format."""
    text = f"{help_text}. WHEN is a revision, {TIME_FORMATS_HELP}."
    return click.option(*names, callback=_parse_point_in_time, metavar="WHEN", required=required, help=text)


limit_option = click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Exit after N changes.")


output_option = click.option(
    "--output",
    cls=OverridableOption,
    type=click.Choice(["table", "json"]),
    default="table",
    help="Output format. A table becomes plain text when it is piped.",
)


def _is_discovery_enabled() -> bool:
    """Return the value of ``RAFTKV_DISCOVER``, or true if it is unset or empty."""
    value = os.environ.get("RAFTKV_DISCOVER", "").strip()
    try:
        return bool(click.BOOL(value or "true"))
    except click.BadParameter:
        raise click.UsageError(f"RAFTKV_DISCOVER must be true or false, not {value!r}.") from None


def connect(
    endpoints: Sequence[str], timeout_s: float, *, idempotent: bool = False, long_running: bool = False
) -> raftkv.Client:
    """Create a client, which the caller must close. Credentials and TLS files come from the environment.

    Unless ``idempotent`` is set, the client generates no idempotency keys, because nodes would retain a key
    for every CLI invocation. A write with an unknown outcome is then retried only if the user supplied a key.

    Only a ``long_running`` client discovers the other members, because it must outlive the listed nodes.

    WebSockets are disabled, because importing the library would slow down every command's startup, and even
    ``raftkv queue work`` spends far more time starting subprocesses than making requests.
    """
    discover = long_running and _is_discovery_enabled()
    return raftkv.Client(
        list(endpoints), timeout=timeout_s, idempotent=idempotent, learn=discover, websocket=False
    )


def pass_client(
    default_timeout: str, timeout_help: str, *, writes: bool, long_running: bool = False
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds ``--endpoints``, ``--output`` and ``--timeout`` to a command.

    The command receives a ``client`` and the ``output`` format. Client errors become messages and exit codes.
    See ``translate_client_errors`` for ``writes``, and ``connect`` for ``long_running``.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def run(*, endpoints: tuple[str, ...], timeout_s: float, **kwargs: Any) -> None:
            with (
                translate_client_errors(endpoints, writes=writes),
                connect(endpoints, timeout_s, long_running=long_running) as client,
            ):
                command(client=client, **kwargs)

        return endpoints_option(timeout_option(default_timeout, timeout_help)(output_option(run)))

    return decorate


pass_read_client = pass_client("5s", "Give up after this time.", writes=False)
pass_write_client = pass_client("5s", "Give up after this time.", writes=True)
pass_long_running_read_client = pass_client("5s", "Give up after this time.", writes=False, long_running=True)
pass_long_running_write_client = pass_client("5s", "Give up after this time.", writes=True, long_running=True)


class ProgramRunningCommand(click.Command):
    """A click command that runs another program, as in ``raftkv lock NAME -- make test``.

    Its last click argument must be named ``command``, and receives the program's argv. If there is a ``--``,
    that argv must be exactly what follows it, so that a missing or surplus argument can't change which
    program runs. As an exception, a NAME that starts with a dash may follow the ``--``.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        after_separator = args[args.index("--") + 1 :] if "--" in args else None
        remaining_args = super().parse_args(ctx, args)
        if after_separator is not None and not ctx.resilient_parsing:
            program_argv = ctx.params["command"]

            # In ``lock NAME extra -- make``, click would take "extra" as the program.
            if len(program_argv) > len(after_separator):
                ctx.fail(f"Got the unexpected argument {program_argv[0]!r} before --.")

            # In ``lock -- make test``, click would take "make" as NAME. But ``lock -- -name make`` is
            # allowed, because a NAME that starts with a dash can't be passed otherwise.
            if len(program_argv) < len(after_separator) and not after_separator[0].startswith("-"):
                ctx.fail("Only COMMAND comes after --: an argument is missing before it.")
        return remaining_args
