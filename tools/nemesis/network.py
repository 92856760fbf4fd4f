"""Networks with fault injection: in-process TCP relays, or network namespaces with iptables (needs root).

Faults affect ordered pairs of hosts. Several faults may block the same pair; it works again when all are
over. With relays, blocking (a, b) blocks the connections that a opens to b's peer port; with namespaces,
all packets from a to b.
"""

import asyncio
import math
import os
import shutil
import subprocess
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol

from raftkv.launcher import reserve_ports
from raftkv.playground.relays import TcpRelay
from tools.nemesis.hosts import Host
from tools.nemesis.plan import Capability

DROP = "DROP"
RESET = "REJECT --reject-with tcp-reset"

HostPair = tuple[Host, Host]
"""(source, target)"""


def bidirectional_pairs(some: Iterable[Host], others: Iterable[Host]) -> list[HostPair]:
    """Return all ordered pairs between two sets of hosts, in both directions."""
    pairs = [(host, other) for host in some for other in others if host is not other]
    return [*pairs, *((other, host) for host, other in pairs)]


class Network(Protocol):
    """The network between hosts. ``capabilities`` lists what it supports besides blocking."""

    capabilities: frozenset[Capability]

    def block(self, pairs: Sequence[HostPair], *, reset: bool) -> None:
        """Block traffic. With ``reset``, reset and refuse connections instead of silently dropping data."""
        ...

    def unblock(self, pairs: Sequence[HostPair]) -> None:
        """Undo one ``block`` of the same pairs."""
        ...

    def slow(self, pairs: Sequence[HostPair], delay_s: float, bytes_per_s: float) -> None:
        """Delay all data, and limit the bandwidth."""
        ...

    def restore_speed(self, pairs: Sequence[HostPair]) -> None:
        """Undo ``slow``."""
        ...


class RelayNetwork:
    """A network with a listener on each host's peer address, and a TCP relay for each ordered pair.

    All nodes use the same address for a given peer. Nodes therefore connect from a per-host IP address
    (``source_address``), so that the listener can identify the source.
    """

    capabilities = frozenset({Capability.SLOW_LINKS})

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._hosts = list(hosts)
        self._sources = {f"127.0.7.{number}": host for number, host in enumerate(hosts, 1)}
        self._relays = {(a.name, b.name): TcpRelay(a, b) for a in hosts for b in hosts if a is not b}
        self._blocks: Counter[tuple[str, str]] = Counter()
        self._listeners: list[asyncio.Server] = []

    async def open(self) -> None:
        """Start the listeners, and set the hosts' peer addresses and launchers."""
        ports = reserve_ports(len(self._hosts))
        for (source_ip, host), port in zip(self._sources.items(), ports, strict=True):
            self._listeners.append(await asyncio.start_server(partial(self._accept, host), host.ip, port))
            host.peer_address = f"{host.ip}:{port}"
            host.launcher = ("tools.nemesis.source_address", source_ip)

    async def close(self) -> None:
        for listener in self._listeners:
            listener.close()
        for relay in self._relays.values():
            await relay.close()

    async def _accept(self, target: Host, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = self._sources.get((writer.get_extra_info("peername") or ("",))[0])
        if source is None or source is target:  # a node may know the address of an earlier node on its host
            writer.transport.abort()
            return
        await self._relays[source.name, target.name].forward(reader, writer)

    def block(self, pairs: Sequence[HostPair], *, reset: bool) -> None:
        for source, target in pairs:
            self._blocks[source.name, target.name] += 1
            relay = self._relays[source.name, target.name]
            if reset:
                relay.abort_and_reject_connections(source)
                relay.abort_and_reject_connections(target)
            else:
                relay.block()

    def unblock(self, pairs: Sequence[HostPair]) -> None:
        for source, target in pairs:
            names = source.name, target.name
            self._blocks[names] -= 1
            if not self._blocks[names]:
                self._relays[names].heal()

    def slow(self, pairs: Sequence[HostPair], delay_s: float, bytes_per_s: float) -> None:
        for source, target in pairs:
            relay = self._relays[source.name, target.name]
            relay.delay_s = delay_s
            relay.bytes_per_s = bytes_per_s

    def restore_speed(self, pairs: Sequence[HostPair]) -> None:
        self.slow(pairs, 0.0, math.inf)


@asynccontextmanager
async def relay_network(hosts: Sequence[Host]) -> AsyncIterator[RelayNetwork]:
    network = RelayNetwork(hosts)
    try:
        await network.open()
        yield network
    finally:
        await network.close()


class NamespaceNetwork:
    """A network in which each host is a namespace with its own IP address, connected by a bridge.

    The bridge is in a namespace, too. Otherwise its packets would go through the machine's own forwarding
    rules, where a container engine's rules drop them.
    """

    capabilities = frozenset({Capability.CLIENT_PORTS})

    def __init__(self, prefix: str, hosts: Sequence[Host]) -> None:
        """Prepare the network. ``prefix`` is a short prefix for all namespace names."""
        self._prefix = prefix
        self._hosts = list(hosts)
        self._verdicts: defaultdict[HostPair, list[str]] = defaultdict(list)  # one for each fault
        # 10.x.y.0/24, with x and y from the process id, so that simultaneous runs don't collide.
        self._subnet = f"10.{200 + os.getpid() // 250 % 50}.{os.getpid() % 250}"

    @property
    def _bridge(self) -> str:
        return f"{self._prefix}hub"

    def _namespace(self, host: Host) -> str:
        return f"{self._prefix}{host.name}"

    def create(self) -> None:
        """Create the namespaces, and set the hosts' addresses.

        Raises CalledProcessError; call ``remove`` even then.
        """
        bridge = self._bridge
        outside = f"{self._prefix}us"
        _run(f"ip netns add {bridge}")
        _run(f"ip -n {bridge} link add bridge type bridge")
        _run(f"ip -n {bridge} link set bridge up")
        _run(f"ip link add {outside} type veth peer name us netns {bridge}")
        _run(f"ip -n {bridge} link set us master bridge up")
        _run(f"ip addr add {self._subnet}.1/24 dev {outside}")
        _run(f"ip link set {outside} up")
        for number, host in enumerate(self._hosts):
            namespace = self._namespace(host)
            host.ip = f"{self._subnet}.{10 + number}"
            _run(f"ip netns add {namespace}")
            _run(f"ip -n {bridge} link add {host.name} type veth peer name eth0 netns {namespace}")
            _run(f"ip -n {bridge} link set {host.name} master bridge up")
            _run(f"ip -n {namespace} addr add {host.ip}/24 dev eth0")
            _run(f"ip -n {namespace} link set eth0 up")
            _run(f"ip -n {namespace} link set lo up")
            host.peer_address = f"{host.ip}:{host.peer_port}"
            host.command_prefix = ("ip", "netns", "exec", namespace)

    def remove(self) -> None:
        for name in (*map(self._namespace, self._hosts), self._bridge):
            _run(f"ip netns del {name}", check=False)

    def block(self, pairs: Sequence[HostPair], *, reset: bool) -> None:
        for pair in pairs:
            self._verdicts[pair].append(RESET if reset else DROP)
        self._write_rules({target for _, target in pairs})

    def unblock(self, pairs: Sequence[HostPair]) -> None:
        """Remove one rule per pair. It doesn't matter whether a drop or a reset rule remains."""
        for pair in pairs:
            self._verdicts[pair].pop()
        self._write_rules({target for _, target in pairs})

    def _write_rules(self, targets: Iterable[Host]) -> None:
        """Replace all rules of these hosts."""
        for target in targets:
            rules = "".join(
                f"-A INPUT -s {source.ip} -p tcp -j {verdict}\n"
                for source in self._hosts
                for verdict in self._verdicts[source, target]
            )
            _run(
                f"ip netns exec {self._namespace(target)} iptables-restore -w",
                text=f"*filter\n{rules}COMMIT\n",
            )

    def slow(self, pairs: Sequence[HostPair], delay_s: float, bytes_per_s: float) -> None:
        raise NotImplementedError("namespaces can't be slow")

    def restore_speed(self, pairs: Sequence[HostPair]) -> None:
        pass


@asynccontextmanager
async def namespace_network(prefix: str, hosts: Sequence[Host]) -> AsyncIterator[NamespaceNetwork]:
    network = NamespaceNetwork(prefix, hosts)
    try:
        network.create()
        yield network
    finally:
        network.remove()


def namespace_skip_reason() -> str | None:
    """Try to create a namespace with iptables rules. Return why it fails, or None."""
    for tool in ("ip", "iptables"):
        if shutil.which(tool) is None:
            return f"{tool} is not installed (apt install iproute2 iptables)"
    name = f"raftkv{os.getpid()}"
    if _run(f"ip netns add {name}", check=False):
        return "network namespaces need root"
    try:
        for verdict in (DROP, RESET):
            if _run(f"ip netns exec {name} iptables -A INPUT -s 10.0.0.1 -p tcp -j {verdict}", check=False):
                return "iptables doesn't work in a network namespace"
    finally:
        _run(f"ip netns del {name}", check=False)
    return None


def _run(command: str, *, check: bool = True, text: str = "") -> int:
    """Run a command with ``text`` as its standard input, and return its exit code."""
    result = subprocess.run(command.split(), input=text.encode(), capture_output=True, check=False)
    if check and result.returncode:
        raise subprocess.CalledProcessError(result.returncode, command, result.stdout, result.stderr)
    return result.returncode
