"""Concurrent status requests, with one thread per node so that a hung node doesn't delay the others."""

from collections.abc import Iterable

from raftkv import Client, Probe
from raftkv.base.threads import run_in_daemon_thread


def fetch_node_statuses(client: Client, endpoints: Iterable[str]) -> list[Probe]:
    """Request every node's status concurrently, and return the results in the order of ``endpoints``."""
    futures = [run_in_daemon_thread(client.nodes.status, endpoint) for endpoint in endpoints]
    return [future.result() for future in futures]
