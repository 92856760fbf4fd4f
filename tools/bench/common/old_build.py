"""Cached builds of raftkv's git revisions, each in its own virtual environment."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.bench.common.harness import RunError, echo

REPOSITORY = Path(__file__).resolve().parents[3]
BUILD_DEADLINE_S = 600.0
EXTRAS = ("server", "etcd", "backup", "pydantic")


def cached_build(revision: str) -> Path:
    """Return the ``raftkv`` command of ``revision``. Each commit is built once, in the user's cache."""
    log = run_step("git", "-C", str(REPOSITORY), "log", "-1", "--format=%H %h of %as: %s", revision, "--")
    commit, _, title = log.decode().strip().partition(" ")
    builds = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftkv-builds"
    builds.mkdir(parents=True, exist_ok=True)
    directory = builds / "-".join((commit, sys.implementation.cache_tag, *EXTRAS))
    command_link = directory / "raftkv"

    # All checkouts of the user share the cache.
    with (builds / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not command_link.exists():
            echo(f"Building {title}")
            shutil.rmtree(directory, ignore_errors=True)
            command_link.symlink_to(_build(commit, directory))
    return command_link.resolve()


def _build(commit: str, directory: Path) -> Path:
    """Install ``commit`` and its locked dependencies in ``directory``. Return the ``raftkv`` command."""
    sources = directory / "sources"
    run_step("git", "clone", "--quiet", "--shared", "--no-checkout", str(REPOSITORY), str(sources))
    run_step("git", "-C", str(sources), "checkout", "--quiet", "--detach", commit)
    environment = directory / "environment"
    run_step(sys.executable, "-m", "venv", "--without-pip", str(environment))

    # Early commits have no lock file.
    constraints = [f"--constraints={path}" for path in sources.glob("requirements.lock")]
    run_step(
        *(sys.executable, "-m", "uv", "pip", "install", "--quiet", f"--python={environment / 'bin/python'}"),
        *constraints,
        f"{sources}[{','.join(EXTRAS)}]",
    )
    return environment / "bin/raftkv"


def run_step(*command: str) -> bytes:
    """Run a build step, and return its output."""
    try:
        step = subprocess.run(command, capture_output=True, timeout=BUILD_DEADLINE_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise RunError(f"{' '.join(command)}: {error}") from error
    if step.returncode:
        raise RunError(
            f"{' '.join(command)}: {(step.stderr or step.stdout).decode(errors='replace').strip()[-1000:]}"
        )
    return step.stdout
