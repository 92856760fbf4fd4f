"""Tests for supervising a command's process tree: lease loss, signals and terminal job control.

All of a command's processes hold its stdout, so EOF shows that they have exited. No lease expires on the
server here: see ``unit/cli/test_watchdog`` for the timing.
"""

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from raftkv.cli.coordination import child
from tests.support.api.node import RestNode
from tests.support.cli.lock_holders import JOB, list_queued_leases
from tests.support.cli.processes import list_child_pids
from tests.support.cli.run_commands import build_cli_environment, read_output_line, spawn_cli
from tests.support.scale import sample_case_rows, sample_cases
from tools.harness.encoded import encode_revoke
from tools.harness.waiting import DEADLINE_S, block_until

TTL = "1h"
ENDLESS_LEASE = (sys.executable, "-m", "tests.support.cli.endless_lease")
WORKER = "while :; do sleep 0.05; done"
SCRIPT = ("sh", "-c", f"sh -c 'echo runs; {WORKER}'; echo went on")
IGNORES_SIGTERM = ("sh", "-c", f"sh -c 'trap \"\" TERM; echo runs; {WORKER}'; echo went on")
HOLDERS = {
    "lock": ("lock", "job"),
    "election": ("election", "campaign", "job"),
    "service": ("service", "register", "job", "h:80"),
}


def start_holder(
    node: RestNode, holder: str, *command: str
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return spawn_cli(
        node, *HOLDERS[holder], "--ttl", TTL, "--grace", "300ms", "--", *command, program=ENDLESS_LEASE
    )


def wait_for_exit(process: subprocess.Popen[bytes]) -> bytes:
    """Wait until all of the command's processes have exited, and return their remaining output."""
    return process.communicate(timeout=DEADLINE_S)[0]


@pytest.mark.parametrize(
    ("holder", "script"),
    sample_case_rows([*((holder, SCRIPT) for holder in HOLDERS), ("service", IGNORES_SIGTERM)], 3),
)
def test_process_tree_is_terminated_when_lease_is_revoked(
    node: RestNode, holder: str, script: tuple[str, ...]
) -> None:
    with start_holder(node, holder, *script) as process:
        assert read_output_line(process) == b"runs\n"
        node.run(node.service.propose(encode_revoke(1)))
        assert wait_for_exit(process) == b""
        assert process.returncode == 1


@pytest.mark.parametrize("holder", sample_cases(HOLDERS, 3))
def test_process_tree_is_terminated_when_raftkv_is_killed(node: RestNode, holder: str) -> None:
    with start_holder(node, holder, *IGNORES_SIGTERM) as process:
        assert read_output_line(process) == b"runs\n"
        os.killpg(process.pid, signal.SIGKILL)  # raftkv's entire process group
        assert wait_for_exit(process) == b""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems can't do this")
def test_process_tree_is_terminated_when_raftkv_and_watchdog_are_killed(node: RestNode) -> None:
    with start_holder(node, "lock", *IGNORES_SIGTERM) as process:
        assert read_output_line(process) == b"runs\n"
        both = [process.pid, *list_child_pids(process.pid, watchdogs=True)]
        for number in (signal.SIGSTOP, signal.SIGKILL):  # neither may react to the other's death
            for pid in both:
                os.kill(pid, number)
        assert wait_for_exit(process) == b""


SUSPENDS_ITSELF = """
import os, signal, sys, time
from raftkv.cli.coordination.child import supervise_command
with supervise_command(tuple(sys.argv[1:]), {}, grace_s=10, lease=(0.5, float("inf"))) as running:
    input()
    running.set_lease_deadline(time.monotonic() + 0.5)
    os.killpg(0, signal.SIGSTOP)
    print(running.wait(60) is not None, running.has_lost_lease)
"""


def test_command_is_terminated_at_lease_deadline_while_raftkv_is_suspended(node: RestNode) -> None:
    """Another client can acquire the lock while raftkv is unable to react."""
    program = (sys.executable, "-c", SUSPENDS_ITSELF)
    with spawn_cli(node, *SCRIPT, program=program, stdin=subprocess.PIPE) as process:
        assert read_output_line(process) == b"runs\n"
        os.write(process.stdin.fileno(), b"\n")
        os.waitpid(process.pid, os.WUNTRACED)
        block_until(lambda: not list_child_pids(process.pid, watchdogs=False), "the end of the command")
        process.send_signal(signal.SIGCONT)
        assert wait_for_exit(process) == b"True True\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_terminates_process_tree_and_releases_lock(node: RestNode, number: signal.Signals) -> None:
    """A signal ends the script; its worker in the background ignores it."""
    script = ("sh", "-c", f"sh -c 'trap \"\" TERM INT HUP; echo runs; {WORKER}' & wait")
    with start_holder(node, "lock", *script) as process:
        assert read_output_line(process) == b"runs\n"
        process.send_signal(number)
        assert wait_for_exit(process) == b""
        assert process.returncode == 128 + number
    assert list_queued_leases(node, JOB) == []


def test_leftover_background_process_is_stopped_before_lock_is_released(node: RestNode) -> None:
    worker = f"trap 'echo told; read line <&3; exit' TERM; echo runs; {WORKER}"
    script = f"exec 3<&0; ({worker}) & read line; exit 5"
    line = ("lock", "job", "--ttl", TTL, "--grace", "1h", "--", "sh", "-c", script)
    with spawn_cli(node, *line, stdin=subprocess.PIPE) as process:
        assert read_output_line(process) == b"runs\n"
        os.write(process.stdin.fileno(), b"\n")
        assert (read_output_line(process), list_queued_leases(node, JOB)) == (b"told\n", [1])
        assert (wait_for_exit(process), process.returncode, list_queued_leases(node, JOB)) == (b"", 5, [])


def test_sigterm_is_forwarded_only_to_main_process(node: RestNode) -> None:
    """A server stops its own workers once they have finished their tasks."""
    worker = "(echo runs; read line <&3; echo finished) &"
    script = f"exec 3<&0; trap 'echo told; wait; exit 5' TERM; {worker} wait"
    line = ("lock", "job", "--ttl", TTL, "--grace", "1h", "--", "sh", "-c", script)
    with spawn_cli(node, *line, stdin=subprocess.PIPE) as process:
        assert read_output_line(process) == b"runs\n"
        process.terminate()
        assert read_output_line(process) == b"told\n"
        assert (wait_for_exit(process), process.returncode) == (b"finished\n", 5)


ADOPTS_ORPHANS = """
import ctypes, os, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
os.execv(sys.executable, [sys.executable, "-m", "raftkv", *sys.argv[1:]])
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems can't do this")
def test_raftkv_reaps_adopted_orphan_processes(node: RestNode) -> None:
    """This matters when raftkv is PID 1 in a container."""
    line = ("lock", "job", "--ttl", TTL, "--", "sh", "-c", "(sleep 3600 & echo $!); read line; exit 5")
    with spawn_cli(
        node, *line, program=(sys.executable, "-c", ADOPTS_ORPHANS), stdin=subprocess.PIPE
    ) as process:
        orphan = int(read_output_line(process))
        block_until(lambda: orphan in list_child_pids(process.pid, watchdogs=False))
        os.kill(orphan, signal.SIGKILL)
        block_until(lambda: not Path(f"/proc/{orphan}").exists())
        assert (wait_for_exit(process), process.returncode) == (b"", 5)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems can't do this")
def test_zombie_in_process_group_does_not_block_stopping_command() -> None:
    with child.supervise_command(("sleep", "3600"), {}, grace_s=3600) as running:
        group = running._group._group_leader.pid
        with subprocess.Popen(["true"], process_group=group):
            running.stop()
            assert running.wait(DEADLINE_S) == 128 + signal.SIGTERM


def test_lease_renewal_during_watchdog_startup_keeps_command_running(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    slow_start = ("sh", "-c", f'until [ -e {tmp_path}/renewed ]; do sleep 0.02; done; exec "$@"', "sh")
    monkeypatch.setattr(child, "_WATCHDOG_COMMAND", (*slow_start, *child._WATCHDOG_COMMAND))
    with child.supervise_command(("sleep", "0.5"), {}, grace_s=10, lease=(3600, time.monotonic())) as running:
        running.set_lease_deadline(time.monotonic() + 3600)
        (tmp_path / "renewed").touch()
        assert running.wait(DEADLINE_S) == 0


def test_command_killed_past_lease_deadline_is_reported_as_lease_lost() -> None:
    """A watchdog that was starved of CPU skips SIGTERM. The lease may have been renewed since."""
    with child.supervise_command(("sleep", "3600"), {}, grace_s=10, lease=(10, time.monotonic())) as running:
        assert running.wait(DEADLINE_S) == 128 + signal.SIGKILL
        assert running.has_lost_lease


def test_killed_watchdog_is_replaced(node: RestNode) -> None:
    with start_holder(node, "lock", *SCRIPT) as process:
        assert read_output_line(process) == b"runs\n"
        (first,) = list_child_pids(process.pid, watchdogs=True)
        os.kill(first, signal.SIGKILL)
        block_until(lambda: list_child_pids(process.pid, watchdogs=True) not in ([], [first]))
        os.killpg(process.pid, signal.SIGKILL)
        assert wait_for_exit(process) == b""


# -- on a terminal -----------------------------------------------------------------------------------------


class Shell:
    """A shell with job control on a terminal of its own."""

    def __init__(self, node: RestNode) -> None:
        self._terminal, device = pty.openpty()
        # ``pty.fork`` isn't safe in a process with threads, so a new Python takes the terminal.
        login = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"
        self._process = subprocess.Popen(
            [sys.executable, "-c", login, "bash", "--norc", "--noprofile", "--noediting", "-i"],
            stdin=device,
            env=os.environ | build_cli_environment(node.url) | {"PS1": "> ", "TERM": "dumb"},
        )
        os.close(device)
        self._said = b""
        self.type(f"stty -echo; alias raftkv='{sys.executable} -m raftkv'; echo beg''un")
        self.until("begun")  # from here on, what is typed isn't shown

    def type(self, line: str, end: str = "\n") -> None:
        os.write(self._terminal, (line + end).encode())

    def interrupt(self) -> None:
        """Press Ctrl-C, and wait for the prompt, because the terminal discards earlier input."""
        # After "fg", the shell keeps the terminal for a moment.
        block_until(lambda: os.tcgetpgrp(self._terminal) != self._process.pid)
        self.type("\x03", end="")
        self.until("> ")

    def until(self, expected: str) -> None:
        while expected.encode() not in self._said:
            assert select.select([self._terminal], [], [], DEADLINE_S)[0], f"{expected} not in {self._said!r}"
            self._said += os.read(self._terminal, 4096)
        self._said = self._said.split(expected.encode(), 1)[1]

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._terminal)


@pytest.fixture
def shell(node: RestNode) -> Iterator[Shell]:
    shell = Shell(node)
    yield shell
    shell.close()


def test_command_reads_from_terminal_and_shell_regains_terminal_afterwards(shell: Shell) -> None:
    shell.type("raftkv lock job --ttl 1h -- sh -c 'echo ready; read line; echo got $line'; echo code $?")
    shell.until("ready")
    shell.type("this")
    shell.until("got this")
    shell.until("code 0")
    shell.type("read line; echo the shell got $line")
    shell.type("that")
    shell.until("the shell got that")


@pytest.mark.parametrize("reads", [False, True])
def test_ctrl_c_terminates_command_with_exit_code_130(shell: Shell, reads: bool) -> None:
    script = "read line; echo got $line; read line" if reads else f"echo got this; {WORKER}"
    shell.type(f"raftkv lock job --ttl 1h -- sh -c 'echo ready; {script}'")
    shell.until("ready")
    if reads:
        shell.type("this")
    shell.until("got this")
    shell.interrupt()
    shell.type("echo code $?")
    shell.until("code 130")


@pytest.mark.parametrize("reads", [False, True])
def test_ctrl_z_suspends_command_and_fg_resumes_command(shell: Shell, reads: bool) -> None:
    script = "read line; echo got $line; read line" if reads else f"echo got this; {WORKER}"
    shell.type(f"raftkv lock job --ttl 1h -- sh -c 'echo ready; {script}; exit 7'")
    shell.until("ready")
    if reads:
        shell.type("this")
    shell.until("got this")
    shell.type("\x1a", end="")
    shell.until("Stopped")
    shell.until("> ")
    shell.type("fg")
    if reads:
        shell.type("that")
        shell.until("> ")
        shell.type("echo code $?")
        shell.until("code 7")
    else:
        shell.until("raftkv")
        shell.interrupt()
        shell.type("echo code $?")
        shell.until("code 130")
