"""Start, signal and stop the processes of nodes on this machine. ``raftkv local``, fixtures, benchmarks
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
# With -P, Python never imports modules from the working directory.
PROGRAM = (sys.executable, "-P", "-m", "raftkv")
# A node's peer port is this much higher than its client port.
PEER_PORT_OFFSET = 1_000
STOP_DEADLINE_S = 15.0
# These ports are below the range that systems use for outgoing connections. Such a connection could otherwise
# occupy the port of a node that is down.
_PORT_RANGE = range(20_000, 32_000)
# One process reserves at most this many ports, and gives up the oldest first.
_MAX_RESERVED_PORTS = 100
_LOG_TAIL_BYTES = 16_384
_POLL_S = 0.02


@dataclass(slots=True, eq=False)
class NodeProcess:
    """One node of a ``LocalCluster``, which may be running or not.

    Attributes:
        name: The id of the node.
        port: Its port for clients.
        peer_port: Its port for the other nodes.
        data_dir: The directory with its data.
        cluster: The value of ``--cluster``, which is used unless ``join`` is set.
        options: Further arguments of ``raftkv serve``.
        host: The address at which it listens.
        join: The value of ``--join``, if it is added to the cluster of a running node.
        tls: The files with its certificate, its key and the CA, or None without TLS.
        group: The name of its group in a sharded store.
        program: The command that runs raftkv. By default, it uses this Python.
        log_path: The file with the output of all its runs, next to ``data_dir``.
        process: Its latest process, or None if it was never started.
    """

    name: str
    port: int
    peer_port: int
    data_dir: Path
    cluster: str = ""
    options: tuple[str, ...] = ()
    host: str = HOST
    join: str = ""
    tls: tuple[Path, Path, Path] | None = None
    group: str = ""
    program: tuple[str, ...] = field(init=False)
    log_path: Path = field(init=False)
    process: subprocess.Popen[bytes] | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        self.program = PROGRAM
        self.log_path = self.data_dir.with_name(f"{self.data_dir.name}.log")

    @classmethod
    def plan_cluster(
        cls, directory: Path, count: int, *, first_port: int = 0, options: Sequence[str] = ()
    ) -> list[Self]:
        """Create the nodes of one cluster, without starting them.

        Args:
            directory: The directory for their data and logs.
            count: The number of nodes.
            first_port: The client port of the first node, which the others follow. 0 means free ports. Each
                node's peer port is 1000 higher.
            options: Further arguments of ``raftkv serve`` for every node.

        Returns:
            The nodes ``n1``, ``n2`` and so on.
        """
        first = first_port or reserve_ports(count)[0]
        ports = {f"n{i + 1}": first + i for i in range(count)}
        cluster = ",".join(f"{name}={HOST}:{port + PEER_PORT_OFFSET}" for name, port in ports.items())
        return [
            cls(name, port, port + PEER_PORT_OFFSET, directory / name, cluster, tuple(options))
            for name, port in ports.items()
        ]

    @property
    def title(self) -> str:
        """The node's name, with the name of its group."""
        return f"{self.group}/{self.name}" if self.group else self.name

    @property
    def url(self) -> str:
        """The node's URL for clients."""
        return f"{'http' if self.tls is None else 'https'}://{self.host}:{self.port}"

    @property
    def peer_address(self) -> str:
        """The node's address for its peers, as ``HOST:PORT``."""
        return f"{self.host}:{self.peer_port}"

    @property
    def arguments(self) -> list[str]:
        """The arguments of ``raftkv serve`` with which it is started."""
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
        """The whole command with which it is started."""
        return [*self.program, "serve", *self.arguments]

    @property
    def alive(self) -> bool:
        """Whether its process is running or paused."""
        return self.process is not None and self.process.poll() is None

    @property
    def exit_status(self) -> int | None:
        """The exit status of its latest process, which is negative for a signal, or None if there is none."""
        return self.process.poll() if self.process is not None else None

    @property
    def pid(self) -> int:
        """The id of its latest process. Reading this raises ``RuntimeError`` if it was never started."""
        if self.process is None:
            raise RuntimeError(f"{self.name} was never started")
        return self.process.pid

    def start(self, wrapper: Sequence[str] = (), output: int | IO[bytes] | None = None) -> None:
        """Start the node with the data of its previous run. This doesn't wait until it is ready.

        Args:
            wrapper: A command that replaces itself with the node, such as ``["ip", "netns", "exec", "a"]``.
            output: Where its output goes, as for ``stdout`` of ``subprocess.Popen``. None means its log file.

        Raises:
            RuntimeError: It is already running.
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
        """Send a signal to the node, unless it has ended. This returns at once.

        Args:
            number: The signal, such as ``signal.SIGTERM``.
        """
        if self.process is not None:
            self.process.send_signal(number)

    def kill(self) -> None:
        """Kill the node with SIGKILL, as in a crash, and wait until its process is gone."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> None:
        """Stop the node gracefully with SIGTERM, and wait for it. After 15 seconds, it is killed."""
        stop_all([self])

    def pause(self) -> None:
        """Freeze the node with SIGSTOP. It hangs, with its connections open, until ``resume``."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Let a paused node continue."""
        self.signal(signal.SIGCONT)

    def wait(self, timeout_s: float = STOP_DEADLINE_S) -> None:
        """Wait until the node's process has ended.

        Args:
            timeout_s: How long to wait, in seconds.

        Raises:
            subprocess.TimeoutExpired: It is still running after that time.
        """
        if self.process is not None:
            self.process.wait(timeout_s)

    def log_tail(self, lines: int) -> str:
        """Read the end of the node's log.

        Args:
            lines: The maximum number of lines. Only the last 16 KiB are read.

        Returns:
            The lines as one text, which is empty if there is no log.
        """
        try:
            with self.log_path.open("rb") as log:
                log.seek(max(0, os.fstat(log.fileno()).st_size - _LOG_TAIL_BYTES))
                return "\n".join(log.read().decode("utf-8", "replace").splitlines()[-lines:])
        except OSError:
            return ""


def stop_all(
    nodes: Iterable[NodeProcess], timeout_s: float = STOP_DEADLINE_S, hurry: threading.Event | None = None
) -> list[NodeProcess]:
    """Sends SIGTERM to all nodes, and SIGKILL after ``timeout_s`` or once ``hurry`` is set.

    Returns the nodes that had to be killed.
    """
    running = [node for node in nodes if node.alive]
    for node in running:
        node.signal(signal.SIGTERM)
        # A paused process doesn't see SIGTERM.
        node.resume()
    deadline = time.monotonic() + timeout_s
    while any(node.alive for node in running) and time.monotonic() < deadline:
        if hurry is not None and hurry.is_set():
            break
        time.sleep(_POLL_S)
    killed = [node for node in running if node.alive]
    kill_all(killed)
    return killed


def kill_all(nodes: Sequence[NodeProcess]) -> None:
    """Sends SIGKILL to all nodes at once, and waits until all are gone."""
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        node.wait()


def is_port_free(port: int) -> bool:
    """Whether nothing listens on this port of this machine."""
    with socket.socket() as probe:
        # Servers set this option, too, so lingering connections of an earlier process don't count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def reserve_ports(count: int) -> list[int]:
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
        own = [claim for claim in claims if claim[0] == os.getpid()][-_MAX_RESERVED_PORTS:]
        others = [claim for claim in claims if claim[0] != os.getpid() and _is_process_alive(claim[0])]
        taken = {port for _, port in (*own, *others)}
        ports = _choose_free_ports(count, taken)
        file.truncate(0)
        own += [(os.getpid(), port) for port in ports]
        file.writelines(f"{pid} {port}\n" for pid, port in (*others, *own))
    return ports


def _choose_free_ports(count: int, taken: set[int]) -> list[int]:
    # Don't use the global generator, because tests seed it.
    chance = random.SystemRandom()
    for _ in range(10_000):
        # Blocks of 1000 alternate between clients' ports and peers' ports.
        first = chance.randrange(_PORT_RANGE.start, _PORT_RANGE.stop, 2 * PEER_PORT_OFFSET)
        first += chance.randrange(PEER_PORT_OFFSET - count)
        ports = list(range(first, first + count))
        if taken.isdisjoint(ports) and all(
            is_port_free(p) and is_port_free(p + PEER_PORT_OFFSET) for p in ports
        ):
            return ports
    raise RuntimeError("no free ports between 20000 and 32000")


def _is_process_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
