"""CPU time and memory of processes, from /proc (Linux only)."""

import os
from collections.abc import Sequence
from pathlib import Path

from tools.harness.cluster import HarnessNode


def cpu_seconds(stat: Path) -> float:
    """Read the total user and system time of a process or thread from its ``stat`` file. Raises OSError."""
    text = stat.read_text()
    # Field 2 is the name in parentheses, which may contain spaces. utime and stime are fields 14 and 15.
    fields = text[text.rindex(")") + 2 :].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process. Raises OSError."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def written_bytes(pid: int) -> int:
    """Return the number of bytes that a process has written to disk. Raises OSError."""
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nwrite_bytes:")[2].split()[0])


class CpuMeter:
    """Measures the CPU time that nodes use after its creation."""

    def __init__(self, nodes: Sequence[HarnessNode]) -> None:
        self._before = self._read(nodes)

    def used_s(self) -> dict[str, float]:
        """Return the CPU seconds by node name, or an empty dict without /proc."""
        now = self._read(list(self._before))
        return {node.name: now[node] - before for node, before in self._before.items() if node in now}

    @staticmethod
    def _read(nodes: Sequence[HarnessNode]) -> dict[HarnessNode, float]:
        try:
            return {node: cpu_seconds(Path(f"/proc/{node.pid}/stat")) for node in nodes}
        except OSError:
            return {}


def load_average() -> float:
    """Return the one-minute load average."""
    return os.getloadavg()[0]
