"""Tests for progress bars, which appear only on a terminal and only for large totals."""

import io
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from raftkv.cli.backup.reporting import show_progress_bars
from raftkv.cli.progress import show_progress_bar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_progress_bar_is_hidden_for_pipe_json_output_or_small_total(monkeypatch: pytest.MonkeyPatch) -> None:
    for stderr, output, total in (
        (io.StringIO(), "table", 10_000),
        (Terminal(), "json", 10_000),
        (Terminal(), "table", 10),
    ):
        monkeypatch.setattr(sys, "stderr", stderr)
        with show_progress_bar("keys", total, output) as advance:
            advance(total)
        assert stderr.getvalue() == ""


def test_each_backup_step_gets_separate_progress_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[object] = []

    @contextmanager
    def record(unit: str, total: int | None, output: str, threshold: int) -> Iterator[Callable[[int], None]]:
        events.append((unit, total))
        yield events.append
        events.append("end")

    monkeypatch.setattr("raftkv.cli.backup.reporting.show_progress_bar", record)
    with show_progress_bars("table") as progress:
        for done, total in ((0, None), (5, None), (5, 5), (0, None), (2, None), (3, None)):
            progress("keys", done, total)
        progress("bytes", 0, 9)
    assert events == [("keys", None), 0, 5, "end", ("keys", None), 0, 2, 1, "end", ("bytes", 9), 0, "end"]
