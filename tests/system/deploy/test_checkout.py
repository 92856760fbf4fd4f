"""Tests that a Git checkout behaves the same on Windows and macOS as on Linux."""

import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.skipif(shutil.which("git") is None, reason="git isn't installed")
def test_checkout_with_autocrlf_preserves_line_endings(tmp_path: Path) -> None:
    files = {"requirements.lock": b"a\n", "scripts/cluster": b"a\n", "tests/releases/sample": b"a\r\n"}
    shutil.copy(ROOT / ".gitattributes", tmp_path)
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    for command in ("init", "add .", "checkout-index --all --prefix=clone/"):
        subprocess.run(["git", "-c", "core.autocrlf=true", *command.split()], cwd=tmp_path, check=True)
    assert {name: (tmp_path / "clone" / name).read_bytes() for name in files} == files


def test_mypy_platform_is_pinned_to_linux() -> None:
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["platform"] == "linux"
