"""Helpers to run external programs alongside a cluster, with their files and logs in its directory."""

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tools.bench.common.harness import RunError

RUN_DEADLINE_S = 300


class Program:
    """A background process. ``options`` are passed to ``subprocess.Popen``."""

    def __init__(self, log_path: Path, command: Sequence[str], **options: Any) -> None:
        self.log_path = log_path
        with log_path.open("ab") as log:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True, **options
            )

    def output(self) -> str:
        """Return the output so far, and assert that the program hasn't failed."""
        text = self.log_path.read_text(errors="replace")
        assert not self.process.poll(), f"{self.log_path.stem} has failed:\n{text[-2000:]}"
        return text

    def close_input(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()

    def kill(self) -> None:
        """Send SIGKILL to the process group, and wait for the process to exit."""
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.close_input()


class ProgramRunner(ExitStack):
    """Runs programs in ``directory``, and kills them on exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def start(self, name: str, *command: str, **options: Any) -> Program:
        program = Program(self.directory / f"{name}.log", command, cwd=self.directory, **options)
        self.callback(program.kill)
        return program

    def run(self, *command: str, **variables: str) -> str:
        """Run a command to completion and return its output. ``variables`` are added to the environment."""
        try:
            result = subprocess.run(
                command,
                cwd=self.directory,
                env=os.environ | variables,
                input="",
                capture_output=True,
                text=True,
                timeout=RUN_DEADLINE_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise RunError(str(error)) from None
        output = result.stdout + result.stderr
        assert result.returncode == 0, f"{' '.join(command)}: exit code {result.returncode}\n{output}"
        return output

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)
