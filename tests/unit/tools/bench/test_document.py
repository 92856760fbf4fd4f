"""Tests for writing benchmark results into marked sections of the benchmarks page."""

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


@pytest.mark.parametrize("is_named", [True, False])
def test_section_names_machine_unless_introduction_does(tmp_path: Path, is_named: bool) -> None:
    path = tmp_path / "document.md"
    machine = document.describe_machine()
    path.write_text(f"{machine if is_named else 'Another machine'}\n## Heading\n{machine}\n{TEXT}")
    document.write_section("one", [document.describe_environment("etcd")], path)
    section = path.read_text().partition("<!-- one: begin -->\n\n")[2]
    assert section.startswith("etcd;" if is_named else machine)


def test_omit_columns_shortens_each_row_and_keeps_other_text() -> None:
    text = "| a | b | c |\n|---|--:|--:|\n| 1 |  | 3 |\n\nx | y | z\n"
    assert document.omit_columns(text, [1]) == "| a | c |\n|---|--:|\n| 1 | 3 |\n\nx | y | z\n"


@pytest.mark.parametrize(
    "name",
    [
        *("archive", "consistency", "django", "failover", "lossy-links", "queues", "recovery", "sites"),
        "failover --equal-timeouts",
        *(f"workloads {group}" for group in GROUPS),
    ],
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
