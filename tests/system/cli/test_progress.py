"""Tests for the terminal progress bar, which is drawn by a thread."""

import io
import sys

import pytest

from raftkv.cli.progress import show_progress_bar


@pytest.mark.parametrize(("total", "shown"), [(3_000, "3,000 of 3,000 keys"), (None, "3,000 keys")])
def test_progress_bar_shows_count_and_total_if_known(
    total: int | None, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with show_progress_bar("keys", total, "table") as advance:
        advance(1_000)
        advance(2_000)
    assert shown in sys.stderr.getvalue()  # type: ignore[attr-defined]
