"""Readiness notification for a systemd service with ``Type=notify``. See sd_notify(3)."""

from __future__ import annotations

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
_POLL_INTERVAL_S = 0.1

# The status is cleared, because nothing updates it after startup.
_READY_MESSAGE = "READY=1\nSTATUS="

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


class StartupNotifier:
    """Sends ``READY=1`` when ``/readyz`` passes, or after 30 s in states that may need intervention.

    The caller reports each startup phase through the ``on_*`` methods.
    """

    def __init__(self) -> None:
        # The source of the current state: a fixed description, the bootstrap or restore in progress, or, once
        # the node accepts requests, its database.
        self._phase: BootstrapParticipant | NodeDatabase | str = "loading"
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
        """Report the node's state until ``READY=1`` is sent. Does nothing without ``NOTIFY_SOCKET``."""
        address = os.environ.get("NOTIFY_SOCKET")
        if not address:
            return
        last_message = ""
        while last_message != _READY_MESSAGE:
            state = await self._probe_readiness()
            if state in _TRANSIENT_STATES:
                self._reset_deadline()
            is_overdue = asyncio.get_running_loop().time() >= self._deadline
            message = _READY_MESSAGE if state == "ready" or is_overdue else f"STATUS=Starting: {state}"
            try:
                if message != last_message:
                    notify(address, message)
                    last_message = message
            except BlockingIOError:
                pass  # systemd's queue is full, so retry.
            except OSError as error:
                logger.warning("Can't notify systemd: check NOTIFY_SOCKET", socket=address, reason=str(error))
                return
            await asyncio.sleep(_POLL_INTERVAL_S)
        if state != "ready":
            logger.warning("Reported startup to systemd, although the node isn't ready", reason=state)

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
                try:
                    return (await run_readiness_checks(database)).status
                except RaftkvError as error:
                    # The node is overloaded or shutting down.
                    return str(error)
            case bootstrap:
                return "ready" if bootstrap.is_ready else "waiting for members"
