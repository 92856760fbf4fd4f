"""Build a revision of raftkv from git, in its own virtual environment."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.bench.common.harness import RunError, say

REPOSITORY = Path(__file__).resolve().parents[3]
BUILD_DEADLINE_S = 600.0


def build_revision(revision: str, directory: Path) -> Path:
    """Install ``revision`` in ``directory``, and return its ``raftkv`` command. Takes a minute or two."""
    sources, environment = directory / "sources", directory / "environment"
    log = run_step("git", "-C", str(REPOSITORY), "log", "-1", "--format=%H %h of %as: %s", revision, "--")
    commit, _, name = log.decode().strip().partition(" ")
    say(f"Building {name}")
    run_step("git", "clone", "--quiet", "--shared", "--no-checkout", str(REPOSITORY), str(sources))
    run_step("git", "-C", str(sources), "checkout", "--quiet", "--detach", commit)
    run_step(sys.executable, "-m", "venv", str(environment))
    run_step(
        *(str(environment / "bin/python"), "-m", "pip", "install", "-qq", "--disable-pip-version-check"),
        f"{sources}[server,etcd]",  # pip only warns if there is no such extra yet
    )
    return environment / "bin/raftkv"


def cached_build(revision: str) -> Path:
    """Like ``build_revision``, but only once for each commit, in the user's cache directory."""
    commit = run_step("git", "-C", str(REPOSITORY), "log", "-1", "--format=%H", revision, "--").decode()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    directory = cache / "raftkv-builds" / f"{commit.strip()}-{sys.implementation.cache_tag}"
    finished = directory / "raftkv"
    if not finished.exists():
        shutil.rmtree(directory, ignore_errors=True)
        finished.symlink_to(build_revision(revision, directory))
    return finished.resolve()


def run_step(*command: str) -> bytes:
    """Run a step of a build, and return its output."""
    try:
        done = subprocess.run(command, capture_output=True, timeout=BUILD_DEADLINE_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise RunError(f"{' '.join(command)}: {problem}") from problem
    if done.returncode:
        raise RunError(
            f"{' '.join(command)}: {(done.stderr or done.stdout).decode(errors='replace').strip()[-1000:]}"
        )
    return done.stdout
