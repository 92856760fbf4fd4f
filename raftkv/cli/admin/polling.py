"""Ask nodes for their status, each on its own, so that a node that hangs doesn't delay the others."""

from __future__ import annotations

from collections.abc import Iterable

from raftkv import Client, Probe
from raftkv.base.threads import run_in_daemon_thread


def probe_nodes(client: Client, endpoints: Iterable[str]) -> list[Probe]:
    """Ask all nodes at the same time. Returns their answers in the given order."""
    looks = [run_in_daemon_thread(client.nodes.status, endpoint) for endpoint in endpoints]
    return [look.result() for look in looks]
