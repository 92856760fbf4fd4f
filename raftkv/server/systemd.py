"""Readiness and the status line of a systemd service with ``Type=notify``. See sd_notify(3)."""

import asyncio
import os
import socket

from raftkv.api.admin.probes import run_readiness_checks
from raftkv.base.logs import get_logger
from raftkv.database import NodeDatabase
from raftkv.errors import RaftkvError
from raftkv.server.bootstrap.initial_members import BootstrapParticipant
from raftkv.server.bootstrap.restoring import RestoringParticipant

logger = get_logger(__name__)

# After waiting this long, typically for a quorum, the node notifies systemd although it isn't ready.
# Otherwise, starting a cluster's first node would block the operator or script that starts the others.
_QUORUM_TIMEOUT_S = 30.0
_STARTUP_INTERVAL_S = 0.1
# Each refresh costs a read barrier, like a request for ``/readyz``.
_REFRESH_INTERVAL_S = 3.0

# These results of ``_probe_readiness`` resolve without intervention, so the timeout doesn't apply to them.
# "behind" (still catching up) and "stopping" come from ``run_readiness_checks``.
_TRANSIENT_STATES = ("restoring", "loading", "behind", "stopping")


def notify(address: str, message: str) -> None:
    """Send ``message`` to ``address``: a socket path, or ``@`` and an abstract name. Raises ``OSError``."""
    if address.startswith("@"):
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)
        sender.sendto(message.encode(), address)


class SystemdNotifier:
    """Sends ``READY=1`` when ``/readyz`` passes, or after 30 s in states that may need intervention.

    It also keeps the status line of ``systemctl status`` up to date: the node's role, or why it isn't ready.
    The caller reports each startup phase through the ``on_*`` methods.
    """

    def __init__(self) -> None:
        # The source of the current state: a fixed description, the bootstrap or restore in progress, or, once
        # the node accepts requests, its database.
        self._phase: BootstrapParticipant | NodeDatabase | str = "loading"
        # Whether ``READY=1`` was sent.
        self._has_started = False
        self._has_send_failed = False
        self._last_message = ""
        self._reset_deadline()

    def on_discovery(self) -> None:
        self._phase = "opening the data directory, or looking for the cluster"

    def on_bootstrap_phase(self, phase: BootstrapParticipant) -> None:
        self._phase = phase

    def on_loading(self) -> None:
        self._phase = "loading"

    def on_serving(self, database: NodeDatabase) -> None:
        self._phase = database
        # Loading blocks the event loop, so ``run`` may not have seen that phase.
        self._reset_deadline()

    async def run(self) -> None:
        """Report the node's state until cancelled. Does nothing without ``NOTIFY_SOCKET``."""
        address = os.environ.get("NOTIFY_SOCKET")
        if not address:
            return
        try:
            while True:
                await self._report(address)
                is_starting = not (self._has_started or self._has_send_failed)
                await asyncio.sleep(_STARTUP_INTERVAL_S if is_starting else _REFRESH_INTERVAL_S)
        finally:
            # systemd would keep showing the last status.
            self._try_send(address, "STATUS=")

    async def _report(self, address: str) -> None:
        """Probe the node, and send its status line, together with ``READY=1`` when that is due."""
        state = await self._probe_readiness()
        if state in _TRANSIENT_STATES:
            self._reset_deadline()
        status = self._describe(state)
        if self._has_started:
            self._try_send(address, f"STATUS={status}")
        elif state != "ready" and asyncio.get_running_loop().time() < self._deadline:
            self._try_send(address, f"STATUS=Starting: {state}")
        elif self._try_send(address, f"READY=1\nSTATUS={status}"):
            self._has_started = True
            if state != "ready":
                logger.warning("Reported startup to systemd, although the node isn't ready", reason=state)

    def _try_send(self, address: str, message: str) -> bool:
        """Send ``message`` unless it repeats the last one, and return whether systemd has it."""
        if message == self._last_message:
            return True
        try:
            notify(address, message)
        except BlockingIOError:
            # systemd's queue is full.
            return False
        except OSError as error:
            if not self._has_send_failed:
                logger.warning("Can't notify systemd: check NOTIFY_SOCKET", socket=address, reason=str(error))
            self._has_send_failed = True
            return False
        self._has_send_failed = False
        self._last_message = message
        return True

    def _describe(self, state: str) -> str:
        """Return the status line for a result of ``_probe_readiness``."""
        if state != "ready":
            return f"Not ready: {state}"
        if not isinstance(self._phase, NodeDatabase):
            return "Ready"
        status = self._phase.privileged_node.status()
        return f"Ready: {'learner' if status['node'] in status['learners'] else status['role']}"

    def _reset_deadline(self) -> None:
        self._deadline = asyncio.get_running_loop().time() + _QUORUM_TIMEOUT_S

    async def _probe_readiness(self) -> str:
        """Return "ready", or a short description of why the node isn't ready."""
        match self._phase:
            case str(state):
                return state
            case RestoringParticipant():
                return "restoring"
            case NodeDatabase() as database:
                return await _probe_database(database)
            case bootstrap:
                return "ready" if bootstrap.is_ready else "waiting for members"


async def _probe_database(database: NodeDatabase) -> str:
    try:
        state = (await run_readiness_checks(database)).status
    except RaftkvError as error:
        # The node is overloaded or shutting down. A newline would end the status.
        state = " ".join(str(error).split())
    if state == "ready" or state in _TRANSIENT_STATES:
        return state
    # A node that isn't a member gets no quorum, even from a healthy cluster.
    status = database.privileged_node.brief_status()
    if status["node"] in status["members"] or status["repairing"]:
        return state
    return "removed from the cluster" if status["knows_members"] else "waiting to be added to the cluster"
