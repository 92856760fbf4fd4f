"""Helpers that inspect the processes of supervised commands. Zombies are ignored."""

import subprocess

from raftkv.cli.coordination import watchdog


def list_child_pids(pid: int, *, watchdogs: bool) -> list[int]:
    """Return the child PIDs of ``pid``: only the watchdogs if ``watchdogs`` is true, otherwise the rest."""
    return [
        child
        for child, parent, command in _list_processes()
        if parent == pid and (f"{watchdog.__file__} watch" in command) == watchdogs
    ]


def is_running(pid: int) -> bool:
    return any(running_pid == pid for running_pid, _, _ in _list_processes())


def _list_processes() -> list[tuple[int, int, str]]:
    """Return the PID, parent PID and command of each process."""
    table = subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=,ppid=,stat=,args="], text=True)
    rows = (line.split(None, 3) for line in table.splitlines())
    return [(int(pid), int(parent), command) for pid, parent, state, command in rows if state[0] != "Z"]
