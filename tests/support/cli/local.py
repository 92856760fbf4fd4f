"""Helpers that run ``raftkv local`` with real nodes. As a program, this is ``raftkv`` with test timeouts.

The environment variable ``START_S`` sets how long it waits for a leader. ``NODE_SCRIPT`` is shell code that
runs before each node, in the same process: ``$*`` is the node's command.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from raftkv import launcher
from raftkv.cli import main
from tools.harness.waiting import DEADLINE_S

ROOT = Path(__file__).resolve().parents[3]


class LocalClusterProcess:
    """A running ``raftkv local`` process, whose ports start at ``first``."""

    def __init__(self, process: subprocess.Popen[str], first: int) -> None:
        self.process = process
        self.first_port = first
        assert process.stdout is not None
        assert process.stderr is not None
        self.stdout = process.stdout
        self.stderr = process.stderr

    def read_banner(self) -> str:
        lines = []
        for line in self.stdout:
            lines.append(line)
            if line.startswith("Ctrl-C"):
                return "".join(lines)
        raise AssertionError(f"it ended: {self.finish()}")

    def parse_pids(self, introduction: str) -> dict[str, int]:
        rows = re.findall(r"^(n\d)\s+\w+\s+\S+\s+\d+\s+(\d+)", introduction, re.MULTILINE)
        return {name: int(pid) for name, pid in rows}

    def finish(self) -> tuple[int, str]:
        stderr = self.stderr.read()
        return self.process.wait(), stderr


@contextmanager
def running_local_cluster(
    directory: Path, *arguments: str, **environment: str
) -> Iterator[LocalClusterProcess]:
    # The second group's ports start ten above the first group's.
    first_port = launcher.reserve_ports(13 if "--groups" in arguments else 3)[0]
    with subprocess.Popen(
        [sys.executable, "-m", __name__, "local", "--port", str(first_port), *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield LocalClusterProcess(process, first_port)
        finally:
            process.terminate()
            process.communicate(timeout=DEADLINE_S)


if __name__ == "__main__":
    if script := os.environ.get("NODE_SCRIPT"):
        launcher.PROGRAM = ("sh", "-c", f'{script}\nexec "$@"', "sh", *launcher.PROGRAM)
    start_s = float(os.environ.get("START_S", DEADLINE_S))
    with patch.multiple("raftkv.cli.node.local", START_TIMEOUT_S=start_s, STOP_TIMEOUT_S=DEADLINE_S):
        main(prog_name="raftkv")
