"""Tests for writing benchmark results into marked sections of the benchmarks page."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.bench.common import document
from tools.bench.common.harness import RunError
from tools.bench.workloads.bench import GROUPS

TEXT = "a\n<!-- one: begin -->\nold\n<!-- one: end -->\nb\n<!-- two: begin -->\n<!-- two: end -->\nc\n"


def test_write_section_replaces_only_named_section(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "document.md"
    path.write_text(TEXT)
    monkeypatch.setattr(document, "BENCHMARKS", path)
    document.write_section("one", ["x\n", "y\n"])
    expected = TEXT.replace("old\n", "\nx\n\ny\n\n")
    assert path.read_text() == expected
    document.write_section("one", ["x\n", "y\n"])
    assert path.read_text() == expected
    with pytest.raises(RunError, match="<!-- three: begin -->"):
        document.write_section("three", ["x\n"])
    assert path.read_text() == expected


@pytest.mark.parametrize(
    "name",
    ["archive", "django", "failover", "queues", "recovery", *(f"workloads {group}" for group in GROUPS)],
)
def test_benchmarks_page_has_single_marker_pair_per_section(name: str) -> None:
    script = f"scripts/bench {name}"
    text = document.BENCHMARKS.read_text()
    assert text.count(f"<!-- {script}: begin -->\n") == text.count(f"<!-- {script}: end -->\n") == 1


@pytest.mark.parametrize(
    ("flag", "arguments", "is_slow"),
    [
        ("-fprofile-use", "'--enable-shared'", True),
        ("-fprofile-use", "'--enable-optimizations' '--with-lto'", False),
        ("", "'--enable-shared'", False),  # Debian's
        (None, None, False),
    ],
)
def test_interpreter_description_flags_unoptimized_python_build(
    monkeypatch: pytest.MonkeyPatch, flag: str | None, arguments: str | None, is_slow: bool
) -> None:
    values = {"PGO_PROF_USE_FLAG": flag, "CONFIG_ARGS": arguments}
    monkeypatch.setattr(document.sysconfig, "get_config_var", values.get)
    assert ("--enable-optimizations" in document.describe_interpreter()) == is_slow
