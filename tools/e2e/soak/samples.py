"""The measurements of a soak run, and their storage as JSON Lines.

Times are in seconds since the start of the run.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec


class ResourceUsage(msgspec.Struct):
    """A process's resource usage. Memory excludes mapped files, which the kernel may evict at any time."""

    pid: int
    memory_bytes: int
    files: int
    sockets: int
    threads: int


class Sample(msgspec.Struct, tag="sample"):
    """One measurement. ``kept`` has the oldest and newest position of each history, log and backup."""

    time_s: float
    usage: dict[str, ResourceUsage]
    kept: dict[str, tuple[float, float]]


class Event(msgspec.Struct, tag="event"):
    time_s: float
    name: str


class Cycle(msgspec.Struct, tag="cycle"):
    """A period after the upgrade in which each routine event occurs once."""

    begin_s: float
    end_s: float


class RunSummary(msgspec.Struct, tag="ending"):
    """The final record, written only if all data checks have passed.

    ``lasting`` names the processes that must have run from the upgrade to the end.
    """

    environment: str
    lasting: list[str]
    figures: dict[str, int]


Record = Sample | Event | Cycle | RunSummary


@dataclass
class Recording:
    """The records of a run, in chronological order."""

    samples: list[Sample] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    cycles: list[Cycle] = field(default_factory=list)
    ending: RunSummary | None = None

    @classmethod
    def read(cls, path: Path) -> Recording:
        recording = cls()
        for record in msgspec.json.Decoder(Record).decode_lines(path.read_bytes()):
            match record:
                case Sample():
                    recording.samples.append(record)
                case Event():
                    recording.events.append(record)
                case Cycle():
                    recording.cycles.append(record)
                case RunSummary():
                    recording.ending = record
        return recording

    def samples_between(self, begin_s: float, end_s: float) -> list[Sample]:
        return [sample for sample in self.samples if begin_s <= sample.time_s < end_s]


def append_record(path: Path, record: Record) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(record) + b"\n")


def list_open_files(pid: int) -> list[str]:
    """Return the target of each file descriptor, such as ``socket:[INODE]``. Raises ``OSError``."""
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.fspath(link.readlink()))
    return targets


def read_resource_usage(pid: int) -> ResourceUsage | None:
    """Read a process's resource usage from /proc. Return None if the process has exited."""
    try:
        files = list_open_files(pid)
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return None
    status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
    if "RssAnon" not in status:
        return None
    memory_kib = int(status["RssAnon"][0]) + int(status["VmSwap"][0])
    sockets = sum(target.startswith("socket:") for target in files)
    return ResourceUsage(pid, memory_kib * 1024, len(files) - sockets, sockets, int(status["Threads"][0]))


def connected_ports(pid: int) -> set[int]:
    """Return the remote ports of a process's TCP connections."""
    files = set(list_open_files(pid))
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return {int(row[2].partition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in files}
