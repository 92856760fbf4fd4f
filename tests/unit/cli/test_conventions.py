"""Tests that all commands parse prefixes, times, sizes and durations alike, including legacy spellings."""

import re
import shlex
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import click
import pytest

from raftkv import node_config
from raftkv.api.http.parameters import parse_duration_ms
from raftkv.base.durations import to_milliseconds
from raftkv.base.timestamps import parse_time_or_age
from raftkv.errors import BadRequest
from tests.support.api.node import RestNode
from tests.support.cli.contexts import ALL_CONTEXTS
from tests.support.cli.run_commands import run
from tools.harness.pages import DOCS

COMMANDS = {context.command_path.removeprefix("raftkv "): context for context in ALL_CONTEXTS}


def parse_params(name: str, line: str) -> dict[str, Any]:
    """Return the parameters that a command would receive."""
    context = COMMANDS[name]
    with context.command.make_context(name, shlex.split(line), parent=context.parent) as command_context:
        return command_context.params


REQUIRED_ARGUMENTS = {
    "delete": "",
    "list": "",
    "watch": "",
    "du": "",
    "history": "--deleted",
    "diff": "--from 5s",
    "rollback": "--to 5s",
}


@pytest.mark.parametrize("name", REQUIRED_ARGUMENTS)
def test_prefix_is_accepted_as_option_value_or_as_argument_with_flag(name: str) -> None:
    for line, prefix in {
        "--prefix a/": b"a/",
        "--prefix=a/": b"a/",
        "a/ --prefix": b"a/",
        "a/ --prefix --output json": b"a/",
        "--prefix --output json a/": b"a/",
        "--prefix -a": b"-a",
        "--prefix=--a": b"--a",
        "--prefix -- --prefix": b"--prefix",
    }.items():
        params = parse_params(name, f"{REQUIRED_ARGUMENTS[name]} {line}")
        assert (params["prefix"], params.get("key")) == (prefix, None), line


@pytest.mark.parametrize("name", ["list", "watch", "du"])
def test_argument_of_list_watch_and_du_is_parsed_as_prefix(name: str) -> None:
    assert (parse_params(name, "a/")["prefix"], parse_params(name, "")["prefix"]) == (b"a/", b"")


@pytest.mark.parametrize("name", REQUIRED_ARGUMENTS)
def test_missing_or_ambiguous_prefix_is_usage_error(name: str) -> None:
    for line in ("", "--output json", "a b", "'' b", "a --prefix b", "-- ''", "--dry-run"):
        with pytest.raises(click.UsageError):
            parse_params(name, f"{REQUIRED_ARGUMENTS[name]} --prefix {line}")


@pytest.mark.parametrize("line", ["--prefix ''", "--prefix=", "'' --prefix", "''", ""])
def test_delete_with_empty_key_or_prefix_is_usage_error(node: RestNode, line: str) -> None:
    assert run(node, "delete", *shlex.split(line)).exit_code == 2


def test_prefix_flag_used_as_value_of_another_option_sets_no_prefix() -> None:
    assert parse_params("delete", "a --idempotency-key --prefix")["prefix"] is None


@pytest.mark.parametrize("value", ["true", "a/", ""])
def test_prefix_from_environment_or_config_applies_to_export_but_not_delete_or_rollback(
    value: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text(f'prefix = "{value}"\nend = "z"\n')
    monkeypatch.setenv("RAFTKV_PREFIX", value)
    monkeypatch.setenv("RAFTKV_END", "z")
    params = parse_params("delete", f"a --config {file}")
    assert (params["key"], params["prefix"], params["end"]) == (b"a", None, None)
    assert parse_params("export", f"--config {file}")["prefix"] == value.encode()
    with pytest.raises(click.UsageError, match="either KEY or --prefix"):
        parse_params("rollback", f"--to 5s --config {file}")


OPTIONS = [
    (context, option)
    for context in ALL_CONTEXTS
    for option in context.command.params
    if isinstance(option, click.Option) and not option.hidden and not option.is_flag
]


def values(metavar: str, text: str) -> list[Any]:
    """Parse ``text`` with every option that has this metavar."""
    return [
        option.process_value(context, [text] if option.multiple else text)
        for context, option in OPTIONS
        if option.metavar == metavar
    ]


def test_option_names_metavars_and_defaults_follow_conventions() -> None:
    kinds = {
        "PREFIX": "prefix$",
        "SIZE": "bytes|free-disk",
        "DURATION": "timeout|ttl|interval|retention|-ms$|days$|seconds$",
        "WHEN": "-(at|to|since)$",
    }
    for context, option in OPTIONS:
        where = f"{context.command_path} {option.opts[0]}"
        assert not re.search("-(ms|days|seconds)$", option.opts[0]), where
        assert option.metavar or option.type.name in ("choice", "file", "path"), where
        for metavar, pattern in kinds.items():
            assert option.metavar == metavar or not re.search(pattern, option.opts[0]), where
        if option.metavar in ("SIZE", "DURATION") and isinstance(option.default, str | int | float):
            assert re.fullmatch(r"[0-9]{1,3}|[0-9.]+([KMG]iB|ms|[smhd])", str(option.default)), where


def test_all_size_and_duration_options_accept_units() -> None:
    assert set(values("SIZE", "1MiB")) == set(values("SIZE", "1048576")) == {1 << 20}
    assert values("DURATION", "2m") == values("DURATION", "120000ms")


def test_unitless_duration_means_seconds_but_is_rejected_by_retention_options() -> None:
    rejecting = set()
    for context, option in OPTIONS:
        if option.metavar == "DURATION":
            with_unit = option.process_value(context, "2m")
            try:
                assert option.process_value(context, "120") == with_unit
            except click.BadParameter:
                rejecting.add(option.opts[0])
    assert rejecting == {"--retain", "--history-retention", "--archive-retention"}


@pytest.fixture
def noon(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Choose a local zone in which it is between 12:00 and 13:00."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", f"XXX{datetime.now(UTC).hour - 12:+}")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("noon")
def test_all_point_in_time_options_accept_same_formats() -> None:
    today = f"{datetime.now(UTC).astimezone():%Y-%m-%d}"
    assert parse_time_or_age("09:20") == parse_time_or_age("9:20") == parse_time_or_age(f"{today} 09:20")
    for text in ("10m", "09:20", "09:20:30", f"{today}T09:20", "2020-01-01 09:20+02:00"):
        assert all(values("WHEN", text))


@pytest.mark.usefixtures("noon")
def test_future_time_of_day_is_rejected_by_rollback_and_restore() -> None:
    for name, line in (("rollback", "a"), ("restore", "s3://b/p --id n1 --cluster c --data-dir d")):
        with pytest.raises(click.UsageError, match=r"15:00 is in the future.* as in '[0-9-]{10} 15:00'"):
            parse_params(name, f"{line} --to 15:00")

    # A node that was restored must still start on a later morning with the same options.
    addresses = {"listen": "127.0.0.1:1", "peer_listen": "127.0.0.1:2", "cluster": "n1=127.0.0.1:2"}
    assert node_config("n1", "unused", **addresses, restore_from="b", restore_at="15:00")


def test_ambiguous_daylight_saving_time_resolves_to_first_occurrence() -> None:
    berlin = ZoneInfo("Europe/Berlin")
    assert parse_time_or_age("2026-10-25 02:30", berlin) == parse_time_or_age("2026-10-25 00:30Z")
    assert parse_time_or_age("2026-10-25 02:30+01:00", berlin) == parse_time_or_age("2026-10-25 01:30Z")


@pytest.mark.parametrize("text", ["125s", "1250ms", "1234567ms"])
def test_lease_ttl_and_duration_limit_are_printed_without_rounding(node: RestNode, text: str) -> None:
    lease = run(node, "lease", "grant", text).output.strip()
    assert run(node, "lease", "keepalive", lease).output == f"renewed lease {lease} for {text}\n"
    with pytest.raises(BadRequest, match=f"must be at most {text}, got"):
        parse_duration_ms("1h", "timeout", 1, to_milliseconds(text))


def test_cli_reference_lists_every_top_level_command() -> None:
    table = (DOCS / "reference/cli.md").read_text(encoding="utf-8").partition("\n## Prefixes")[0]
    assert [name for name in COMMANDS if " " not in name and not re.search(f"`{name}[` ]", table)] == []


@pytest.fixture
def central_europe(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("central_europe")
@pytest.mark.parametrize(
    ("name", "line"),
    [("rollback", "k --to"), ("get", "k --at"), ("export", "--at"), ("snapshot verify", ". --to")],
)
def test_local_time_that_occurred_twice_is_rejected_with_both_offsets(name: str, line: str) -> None:
    with pytest.raises(click.BadParameter, match=r"T02:30:00\+02:00 or 2025-10-26T02:30:00\+01:00"):
        parse_params(name, f"{line} 2025-10-26T02:30")
    for text, utc in {
        "2025-10-26T02:30+02:00": "00:30",
        "2025-10-26T02:30+01:00": "01:30",
        "2025-10-26T01:59": "23:59",
        "2025-10-26T03:00": "02:00",
        # This one hasn't been repeated yet.
        "2125-10-28T02:30": "00:30",
    }.items():
        assert any(f"{utc}:00" in str(value) for value in parse_params(name, f"{line} {text}").values()), text
    # The clocks skipped this time.
    parse_params(name, f"{line} 2025-03-30T02:30")
