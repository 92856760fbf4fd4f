"""Hosts for nodes: each has fixed ports, a network address and a disk, and runs one node at a time.

There is one more host than the cluster has nodes. A node stays on its host while it is a member; later, a
node with another id may take over the host. Network faults affect hosts, whichever nodes run there.
"""

from dataclasses import dataclass
from pathlib import Path

from raftkv.launcher import reserve_ports


@dataclass(slots=True, eq=False)
class Host:
    """A host for one node. The ``network`` module sets the last four fields."""

    name: str
    port: int
    peer_port: int
    disk: Path  # parent of the nodes' data directories
    ip: str = "127.0.0.1"
    peer_address: str = ""  # HOST:PORT at which other nodes reach this one
    command_prefix: tuple[str, ...] = ()  # starts a command on this host
    launcher: tuple[str, ...] = ()  # Python module, with arguments, that runs the node's module


def make_hosts(directory: Path, count: int) -> list[Host]:
    """Create hosts h1, h2, ... on free ports, with their disks in ``directory``."""
    ports = reserve_ports(2 * count)
    return [Host(f"h{i + 1}", ports[i], ports[count + i], directory) for i in range(count)]
