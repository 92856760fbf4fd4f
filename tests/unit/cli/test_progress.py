"""The progress bar is shown only on a terminal, and only if there is much to do."""

from __future__ import annotations

import io
import sys

import pytest

from raftkv.cli.progress import bar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("total", "shown"), [(3_000, "3,000 of 3,000 keys"), (None, "3,000 keys")])
def test_people_see_how_far_it_is(total: int | None, shown: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", Terminal())
    with bar("keys", total, "table") as advance:
        advance(1_000)
        advance(2_000)
    assert shown in sys.stderr.getvalue()  # type: ignore[attr-defined]


def test_nothing_is_shown_in_a_pipe_for_scripts_and_for_little(monkeypatch: pytest.MonkeyPatch) -> None:
    for stderr, output, total in (
        (io.StringIO(), "table", 10_000),
        (Terminal(), "json", 10_000),
        (Terminal(), "table", 10),
    ):
        monkeypatch.setattr(sys, "stderr", stderr)
        with bar("keys", total, output) as advance:
            advance(total)
        assert stderr.getvalue() == ""
