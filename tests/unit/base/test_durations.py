"""Tests for parsing durations and sizes, in Python arguments and CLI options."""

from datetime import timedelta
from typing import Any

import pytest
from click.testing import CliRunner

from raftkv.base.durations import to_milliseconds, to_seconds, to_timeout_s
from raftkv.cli import main
from raftkv.config import Config


@pytest.mark.parametrize(
    ("duration", "ms"),
    [
        (30, 30_000), (0.5, 500), ("30", 30_000), ("500ms", 500), ("1.5h", 5_400_000), (" 2m ", 120_000),
        (timedelta(minutes=1), 60_000), (0, 0), (0.0001, 0), ("1.5d", 129_600_000),
    ],
)  # fmt: skip
def test_numbers_strings_and_timedeltas_convert_to_milliseconds(duration: Any, ms: int) -> None:
    assert to_milliseconds(duration) == ms


@pytest.mark.parametrize("wrong", ["", "5 s", "1w", "-1s", b"5s", True, None, float("nan"), 10**400], ids=str)
def test_malformed_duration_is_rejected(wrong: Any) -> None:
    with pytest.raises(ValueError, match="not a duration: use seconds, or a number with one unit"):
        to_seconds(wrong)


@pytest.mark.parametrize("negative", [-1, timedelta(-1)], ids=str)
def test_negative_duration_is_rejected(negative: Any) -> None:
    with pytest.raises(ValueError, match="not a duration: it can't be negative"):
        to_seconds(negative)


def test_to_timeout_s_clamps_negative_to_zero_and_preserves_none() -> None:
    assert (to_timeout_s(-0.5), to_timeout_s(None), to_timeout_s("2s")) == (0.0, None, 2.0)


@pytest.mark.parametrize(("text", "found_s"), [("30", 30.0), ("500ms", 0.5), ("2m", 120.0), ("5x", None)])
def test_keep_alive_option_is_parsed_as_duration(
    text: str, found_s: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Config] = []
    monkeypatch.setattr("raftkv.server.process.serve", started.append)
    monkeypatch.setattr("raftkv.base.logs.configure_logging", lambda *arguments, **named: None)
    options = ("--id", "n1", "--data-dir", "d", "--cluster", "n1=127.0.0.1:9001", "--keep-alive", text)
    assert CliRunner().invoke(main, ["serve", *options]).exit_code == (0 if found_s else 2)
    assert [config.keep_alive_s for config in started] == ([found_s] if found_s else [])


@pytest.mark.parametrize(
    ("text", "found_bytes"),
    [("0", 0), ("2000000", 2_000_000), ("1.5GiB", 3 << 29), ("2gb", 2 * 10**9), ("2G", None), ("512", None)],
)
def test_memory_bytes_option_accepts_units_and_rejects_ambiguous_sizes(
    text: str, found_bytes: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Config] = []
    monkeypatch.setattr("raftkv.server.process.serve", started.append)
    monkeypatch.setattr("raftkv.base.logs.configure_logging", lambda *arguments, **named: None)
    options = ("--id", "n1", "--data-dir", "d", "--cluster", "n1=127.0.0.1:9001", "--memory-bytes", text)
    result = CliRunner().invoke(main, ["serve", *options])
    assert [config.memory_bytes for config in started] == ([] if found_bytes is None else [found_bytes])
    assert ("512MiB" in result.stderr) == (found_bytes is None)


def test_backup_every_and_retain_options_accept_minutes_and_days(monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[Any] = []
    monkeypatch.setattr(
        "raftkv.cli.backup.backup._run_continuous_backup", lambda *_, **options: given.append(options)
    )
    CliRunner().invoke(main, ["backup", "--follow", "there", "--every", "90m", "--retain", "30d"])
    assert [(call["every_s"], call["retain_s"]) for call in given] == [(5400, 30 * 86_400)]


@pytest.mark.parametrize("line", ["put a b --ttl 0", "get a --max-staleness 0", "lease grant 0.1ms"])
def test_cli_duration_below_one_millisecond_is_usage_error(line: str) -> None:
    result = CliRunner().invoke(main, line.split())
    assert (result.exit_code, "at least 1ms" in result.output) == (2, True)
