"""Start, signal and stop the processes of nodes on this machine. ``raftkv local``, the fixtures, the drills
and raftkv's own tests all start nodes here.

Rules:
- Standard library only: ``raftkv local`` must start fast.
- A node gets a session of its own, so that Ctrl-C reaches only the program that started it, which then stops
  its nodes in order.
"""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Self

HOST = "127.0.0.1"
PROGRAM = (sys.executable, "-P", "-m", "raftkv")  # -P: never import modules from the working directory
PEER_PORT_OFFSET = 1_000  # from a node's client port to its peer port
STOP_DEADLINE_S = 15.0
# Below the range from which systems take the ports of outgoing connections: such a connection could occupy
# the port of a node that is down.
_PORTS = range(20_000, 32_000)
_MAX_CLAIMS = 100  # ports that one process keeps for itself; the oldest are given up first
_LOG_TAIL_BYTES = 16_384
_POLL_S = 0.02


@dataclass(slots=True, eq=False)
class NodeProcess:
    """One node, running or not."""

    name: str
    port: int
    peer_port: int
    data_dir: Path
    cluster: str = ""  # value of --cluster, unless ``join`` is set
    options: tuple[str, ...] = ()  # further options of ``raftkv serve``
    host: str = HOST
    join: str = ""  # value of --join: it is added to the cluster of a running node
    tls: tuple[Path, Path, Path] | None = None  # certificate, key and CA
    group: str = ""  # of a sharded store
    program: tuple[str, ...] = field(init=False)  # what runs it; default: this Python's raftkv
    log_path: Path = field(init=False)  # output of all its runs; beside ``data_dir``
    process: subprocess.Popen[bytes] | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        self.program = PROGRAM
        self.log_path = self.data_dir.with_name(f"{self.data_dir.name}.log")

    @classmethod
    def plan_cluster(
        cls, directory: Path, count: int, *, first_port: int = 0, options: Sequence[str] = ()
    ) -> list[Self]:
        """Nodes n1, n2, ... of one cluster, not started. ``directory``: for their data and logs.

        Node i listens on ``first_port`` + i - 1 (0: free ports), and for its peers 1000 above.
        """
        first = first_port or free_ports(count)[0]
        ports = {f"n{i + 1}": first + i for i in range(count)}
        cluster = ",".join(f"{name}={HOST}:{port + PEER_PORT_OFFSET}" for name, port in ports.items())
        return [
            cls(name, port, port + PEER_PORT_OFFSET, directory / name, cluster, tuple(options))
            for name, port in ports.items()
        ]

    @property
    def title(self) -> str:
        """Its name, with that of its group."""
        return f"{self.group}/{self.name}" if self.group else self.name

    @property
    def url(self) -> str:
        return f"{'http' if self.tls is None else 'https'}://{self.host}:{self.port}"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:{self.peer_port}"

    @property
    def arguments(self) -> list[str]:
        """Those of ``raftkv serve``."""
        named = {
            "--id": self.name,
            "--data-dir": str(self.data_dir),
            "--listen": f"{self.host}:{self.port}",
            "--peer-listen": self.peer_address,
            **({"--join": self.join} if self.join else {"--cluster": self.cluster}),
        }
        if self.tls is not None:
            named |= dict(zip(("--tls-cert", "--tls-key", "--tls-ca"), map(str, self.tls), strict=True))
        return [*(part for option in named.items() for part in option), *self.options]

    @property
    def command(self) -> list[str]:
        return [*self.program, "serve", *self.arguments]

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def exit_status(self) -> int | None:
        """As ``subprocess`` has it: negative for a signal; None while it runs."""
        return self.process.poll() if self.process is not None else None

    @property
    def pid(self) -> int:
        """Of its last process. Raises ``RuntimeError`` if there was none."""
        if self.process is None:
            raise RuntimeError(f"{self.name} was never started")
        return self.process.pid

    def start(self, wrapper: Sequence[str] = (), output: int | IO[bytes] | None = None) -> None:
        """Start it, with the data of its previous run. Raises ``RuntimeError`` if it is running.

        ``wrapper``: a command that replaces itself with the node (``ip netns exec NAME``). ``output``: as
        ``stdout`` of ``subprocess.Popen``; None: its log file.
        """
        if self.alive:
            raise RuntimeError(f"{self.name} is already running")
        if output is None:
            with self.log_path.open("ab") as log:
                self._spawn(wrapper, log)
        else:
            self._spawn(wrapper, output)

    def _spawn(self, wrapper: Sequence[str], output: int | IO[bytes]) -> None:
        self.process = subprocess.Popen(
            [*wrapper, *self.command],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def signal(self, number: int) -> None:
        """Send a signal, unless it has ended. Return at once."""
        if self.process is not None:
            self.process.send_signal(number)

    def kill(self) -> None:
        """SIGKILL: no handler runs, no buffer is flushed. Wait until the process is gone."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> None:
        """SIGTERM: it transfers its leadership and answers pending requests. Wait until it has ended."""
        stop_all([self])

    def pause(self) -> None:
        """SIGSTOP: it hangs, with its connections open, until ``resume``."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.signal(signal.SIGCONT)

    def wait(self, timeout_s: float = STOP_DEADLINE_S) -> None:
        """Wait until its process has ended. Raises ``subprocess.TimeoutExpired``."""
        if self.process is not None:
            self.process.wait(timeout_s)

    def log_tail(self, lines: int) -> str:
        """The last lines of its log; "" if there is none."""
        try:
            with self.log_path.open("rb") as log:
                log.seek(max(0, os.fstat(log.fileno()).st_size - _LOG_TAIL_BYTES))
                return "\n".join(log.read().decode("utf-8", "replace").splitlines()[-lines:])
        except OSError:
            return ""


def stop_all(
    nodes: Iterable[NodeProcess], timeout_s: float = STOP_DEADLINE_S, hurry: threading.Event | None = None
) -> list[NodeProcess]:
    """SIGTERM to all, and SIGKILL to those that still run after ``timeout_s``, or once ``hurry`` is set.

    Return those that were killed.
    """
    running = [node for node in nodes if node.alive]
    for node in running:
        node.signal(signal.SIGTERM)
        node.resume()  # a paused process doesn't see SIGTERM
    deadline = time.monotonic() + timeout_s
    while any(node.alive for node in running) and time.monotonic() < deadline:
        if hurry is not None and hurry.is_set():
            break
        time.sleep(_POLL_S)
    killed = [node for node in running if node.alive]
    kill_all(killed)
    return killed


def kill_all(nodes: Sequence[NodeProcess]) -> None:
    """SIGKILL to all at once, then wait until all are gone."""
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        node.wait()


def is_free(port: int) -> bool:
    """Whether nothing listens on this port of this machine."""
    with socket.socket() as probe:
        # As servers do: connections of an earlier process that linger don't count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def free_ports(count: int) -> list[int]:
    """Choose ``count`` consecutive ports. Nothing listens on them, nor on those 1000 above.

    Between the choice of a port and its use, another process could choose it as well. So each choice is noted
    in a file that all processes of this user share, and it is valid for as long as the process lives.
    """
    import fcntl  # noqa: PLC0415 - the command line imports this module also on Windows

    path = Path(tempfile.gettempdir(), f"raftkv-ports-{os.getuid()}")
    with path.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        claims = [(int(pid), int(port)) for pid, port in map(str.split, file)]
        own = [claim for claim in claims if claim[0] == os.getpid()][-_MAX_CLAIMS:]
        others = [claim for claim in claims if claim[0] != os.getpid() and _lives(claim[0])]
        taken = {port for _, port in (*own, *others)}
        ports = _choose(count, taken)
        file.truncate(0)
        own += [(os.getpid(), port) for port in ports]
        file.writelines(f"{pid} {port}\n" for pid, port in (*others, *own))
    return ports


def _choose(count: int, taken: set[int]) -> list[int]:
    chance = random.SystemRandom()  # tests seed the global one
    for _ in range(10_000):
        # Blocks of 1000 alternate between clients' ports and peers' ports.
        first = chance.randrange(_PORTS.start, _PORTS.stop, 2 * PEER_PORT_OFFSET)
        first += chance.randrange(PEER_PORT_OFFSET - count)
        ports = list(range(first, first + count))
        if taken.isdisjoint(ports) and all(is_free(p) and is_free(p + PEER_PORT_OFFSET) for p in ports):
            return ports
    raise RuntimeError("no free ports between 20000 and 32000")


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
