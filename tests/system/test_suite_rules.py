"""Tests for the test suite's own rules, using a nested pytest run on tests that break them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.deep

ROOT = Path(__file__).parents[2]

REAL_IO_TESTS = """
import contextlib, socket, subprocess, threading
import pytest

@pytest.fixture
def listener():
    with socket.socket() as made:
        made.bind(("127.0.0.1", 0))

def test_listens(listener):
    pass

def test_connects_and_hides_the_error():
    with socket.socket() as made, contextlib.suppress(BaseException):
        made.connect(("127.0.0.1", 9))

def test_starts_a_process():
    subprocess.run(["true"])

def test_starts_a_thread():
    threading.Thread().start()

def test_does_none_of_that():
    pass
"""

SIGNALS = """
import signal, subprocess
import pytest

@pytest.mark.parametrize("name", ["HUP", "INT", "TERM"])
def test_a_child_dies(name):
    assert subprocess.run(["sh", "-c", f"kill -{name} $$"]).returncode == -signal.Signals[f"SIG{name}"]
"""

MANY_CASES = """
import pytest

@pytest.mark.mostly_slow
@pytest.mark.parametrize("number", range(9))
def test_case(number):
    pass
"""

HANGS = """
import threading

def test_hangs():
    threading.Event().wait()
"""


def run_pytest(directory: Path, tier: str, source: str, *options: str, prelude: str = "") -> str:
    """Run ``source`` as a test of ``tier``, and return the output. The shell runs ``prelude`` first."""
    (directory / "suite" / tier).mkdir(parents=True)
    for name in ("conftest.py", f"{tier}/conftest.py", "__init__.py", f"{tier}/__init__.py"):
        if (ROOT / "tests" / name).exists():
            shutil.copy(ROOT / "tests" / name, directory / "suite" / name)
    (directory / "suite" / tier / "test_it.py").write_text(source)
    # With -m, Python finds tests/support in the working directory.
    command = [sys.executable, "-m", "pytest", "-q", "-c", "pyproject.toml", "--confcutdir", str(directory)]
    command += ["-p", "no:cacheprovider", "--basetemp", str(directory / "temp"), *options]
    command.append(str(directory / "suite"))
    shell = ["sh", "-c", f'{prelude}\nexec "$@"', "sh"]
    return subprocess.run([*shell, *command], cwd=ROOT, capture_output=True, text=True, check=False).stdout


def test_unit_test_fails_when_using_socket_process_or_thread(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "unit", REAL_IO_TESTS)
    assert "3 failed, 1 passed, 1 error" in output
    for action in ("listen on a socket", "open a network connection", "start a process", "start a thread"):
        assert f"A unit test must not {action}" in output


def test_child_processes_do_not_inherit_ignored_signals(tmp_path: Path) -> None:
    assert "3 passed" in run_pytest(tmp_path, "system", SIGNALS, prelude="trap '' HUP INT TERM")


def test_hanging_test_fails_with_timeout(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    assert float(pytestconfig.getini("timeout")) > 0
    output = run_pytest(tmp_path, "system", HANGS, "--timeout", "1")
    assert "Timeout" in output
    assert "1 passed" not in output


@pytest.mark.parametrize(
    ("source", "summary"),
    [
        ("def test_it(): pytest.skip('nginx is missing')", "1 failed"),
        ("@pytest.mark.skipif(True, reason='nginx is missing')\ndef test_it(): pass", "1 error"),
        ("pytest.importorskip('missing_library')", "1 error"),
        ("def test_it(): pytest.skip('Not applicable: it is for Python 4')", "1 skipped"),
    ],
)
def test_no_skips_option_fails_skipped_tests_unless_not_applicable(
    tmp_path: Path, source: str, summary: str
) -> None:
    assert summary in run_pytest(tmp_path, "system", f"import pytest\n{source}", "--no-skips")


@pytest.mark.parametrize(("selection", "numbers"), [("not slow", {0, 7}), ("slow", {1, 2, 3, 4, 5, 6, 8})])
def test_each_case_of_a_mostly_slow_test_is_fast_or_slow(
    tmp_path: Path, selection: str, numbers: set[int]
) -> None:
    output = run_pytest(tmp_path, "unit", MANY_CASES, "--collect-only", "-m", selection)
    assert {number for number in range(9) if f"test_case[{number}]" in output} == numbers
