"""Helpers that run the CLI in-process or as a subprocess, with a generous default ``--timeout``."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from click.testing import CliRunner, Result

from raftkv.cli import main
from tests.support.api.node import RestNode
from tests.support.cli.faults import DEAD_URL
from tools.harness.waiting import DEADLINE_S

RAFTKV = (sys.executable, "-m", "raftkv")


def build_cli_environment(endpoints: str) -> dict[str, str]:
    return {"RAFTKV_ENDPOINTS": endpoints, "RAFTKV_TIMEOUT": f"{DEADLINE_S:g}s"}


def run_at(endpoints: str, *arguments: str, stdin: str | bytes | None = None) -> Result:
    return CliRunner().invoke(
        main, arguments, env=build_cli_environment(endpoints), input=stdin, catch_exceptions=False
    )


def run(node: RestNode, *arguments: str, stdin: str | bytes | None = None) -> Result:
    """Run a command whose first endpoint refuses connections, and whose second is ``node``."""
    return run_at(f"{DEAD_URL},{node.url}", *arguments, stdin=stdin)


@contextmanager
def spawn_cli(
    node: RestNode, *arguments: str, program: Sequence[str] = RAFTKV, stdin: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a command like ``run``, but in a subprocess without a terminal. Kill it on leaving the block."""
    with subprocess.Popen(
        [*program, *arguments],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=os.environ | build_cli_environment(f"{DEAD_URL},{node.url}"),
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def read_output_line(process: subprocess.Popen[bytes]) -> bytes:
    """Read the next line of stdout, or all of stderr if the process has exited."""
    assert process.stdout is not None
    assert process.stderr is not None
    return process.stdout.readline() or process.stderr.read()
