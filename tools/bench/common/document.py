"""Publishing of results in docs/. Each benchmark replaces its own section, between two HTML comments."""

import importlib.util
import math
import os
import platform
import re
import sysconfig
import textwrap
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Any

from tools.bench.common.harness import RunError
from tools.bench.common.old_build import REPOSITORY, run_step
from tools.bench.common.process_stats import load_average

BENCHMARKS = Path(__file__).parents[3] / "docs" / "reference" / "benchmarks.md"


def write_section(script: str, parts: Sequence[str], page: Path | None = None) -> None:
    """Replace the section of ``script`` in ``page`` (default: ``BENCHMARKS``).

    The machine is left out if the page's introduction names it. Raises RunError if the page has no such
    section.
    """
    page = page or BENCHMARKS
    begin = f"<!-- {script}: begin -->\n"
    end = f"<!-- {script}: end -->\n"
    before, found_begin, rest = page.read_text(encoding="utf-8").partition(begin)
    _, found_end, after = rest.partition(end)
    if not found_begin or not found_end:
        raise RunError(f"{page} has no section between {begin.strip()} and {end.strip()}")
    text = "\n".join(parts)
    if describe_machine() in before.partition("\n## ")[0]:
        text = text.replace(f"{describe_machine()}; ", "")
    page.write_text(before + begin + "\n" + text + "\n" + end + after, encoding="utf-8")


def omit_columns(text: str, omitted: Container[int]) -> str:
    """Return ``text`` without these columns of its Markdown table, counted from 0."""

    def shorten(row: re.Match[str]) -> str:
        return "|".join(["", *(cell for n, cell in enumerate(row[1].split("|")) if n not in omitted), ""])

    return re.sub(r"(?m)^\|(.*)\|$", shorten, text)


def format_measurement(value: float) -> str:
    """Format a value with three significant digits. NaN stands for a failed measurement."""
    return "failed" if math.isnan(value) else f"{float(f'{value:.3g}'):,g}"


def require_matplotlib() -> None:
    """Raise RunError if matplotlib isn't installed."""
    if importlib.util.find_spec("matplotlib") is None:
        raise RunError("--write needs matplotlib: uv pip install -c requirements.lock matplotlib")


def import_pyplot() -> Any:
    """Import matplotlib's pyplot with a headless backend."""
    import matplotlib as mpl  # noqa: PLC0415

    mpl.use("Agg")
    from matplotlib import pyplot  # noqa: PLC0415

    return pyplot


def describe_environment(details: str) -> str:
    """Return a wrapped paragraph with the machine, ``details`` and load average."""
    text = f"{describe_machine()}; {details}; load {load_average():.1f}."
    return textwrap.fill(text, 100, break_on_hyphens=False) + "\n"


def describe_build() -> str:
    """Name the checkout's commit. Its version would be that of the last release."""
    commit = run_step("git", "-C", str(REPOSITORY), "rev-parse", "--short", "HEAD").decode().strip()
    return f"raftkv at commit {commit}"


def describe_machine() -> str:
    return f"{_read_cpu_model()}, {os.cpu_count()} cores, {describe_interpreter()}"


def describe_interpreter() -> str:
    """Return the Python version, with a note if it was built without optimizations.

    That is pyenv's default, and makes pure Python code take twice as long.
    """
    version = f"Python {platform.python_version()}"
    # Debian's build is optimized, but has neither this flag nor this option.
    could_be_optimized = sysconfig.get_config_var("PGO_PROF_USE_FLAG")
    if could_be_optimized and "--enable-optimizations" not in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        version += " (built without --enable-optimizations)"
    return version


def _read_cpu_model() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.machine()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")
