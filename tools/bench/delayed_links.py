"""Sites with delayed links, for scripts/bench sites, lossy-links and failover (Linux, as root).

Each host is a network namespace, and each site is a bridge. A site's link to the central bridge passes
through ``wirefilter``, which needs no kernel support, unlike netem. A round trip between two sites crosses
such a link four times.

This process has a direct link to every host, so it acts as a client at the site of the node that it calls.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tools.bench.common.harness import RunError
from tools.nemesis.hosts import Host
from tools.nemesis.network import NamespaceNetwork, namespace_skip_reason

_START_DEADLINE_S = 20.0
# A connection to a closed port is refused after one round trip. The first attempt also waits for ARP.
_PROBE = """
import socket, statistics, sys, time
times = []
for _ in range(10):
    with socket.socket() as probe:
        probe.settimeout(5)
        started = time.perf_counter()
        probe.connect_ex((sys.argv[1], 1))
        times.append(time.perf_counter() - started)
print(1000 * statistics.median(times[1:]))
"""


class SiteNetwork(NamespaceNetwork):
    """Namespaces whose hosts can be moved to sites."""

    def add_site(
        self, name: str, hosts: Sequence[Host], delay_ms: float, loss_percent: float, stack: ExitStack
    ) -> None:
        """Move ``hosts`` behind a link that delays both directions. Closing ``stack`` stops the link."""
        near = f"{name}near"
        far = f"{name}far"
        self._run_ip_at_bridge(f"link add {name} up type bridge")
        for tap, bridge in ((near, name), (far, "bridge")):
            self._run_ip_at_bridge(f"tuntap add {tap} mode tap")
            self._run_ip_at_bridge(f"link set {tap} master {bridge} up")
        for host in hosts:
            self._run_ip_at_bridge(f"link set {host.name} master {name}")
            self._link_directly(host)
        switch = Path(stack.enter_context(tempfile.TemporaryDirectory()), "switch")
        self._start(stack, f"vde_switch --hub --tap {near} --sock {switch}")
        deadline = time.monotonic() + _START_DEADLINE_S
        while not (switch / "ctl").exists():
            if time.monotonic() > deadline:
                raise RunError(f"vde_switch didn't start within {_START_DEADLINE_S:g} s")
            time.sleep(0.01)
        self._start(stack, f"wirefilter -v {switch}:tap://{far} -d {delay_ms} -l {loss_percent}")

    def use_cubic(self) -> None:
        """Use Linux's default congestion control, which slows down after a loss, unlike BBR."""
        for host in self._hosts:
            _run_ip(f"-n {self._namespace(host)} route replace {self._subnet}.0/24 dev eth0 congctl cubic")

    def round_trip_ms(self, source: Host, target: Host) -> float:
        """Measure the median round trip between two hosts."""
        return float(
            subprocess.check_output([*source.command_prefix, sys.executable, "-c", _PROBE, target.ip])
        )

    def _link_directly(self, host: Host) -> None:
        link = self._namespace(host)
        namespace = self._namespace(host)
        local_ip = f"{self._subnet}.1"
        _run_ip(f"link add {link} up type veth peer name direct netns {namespace}")
        _run_ip(f"-n {namespace} link set direct up")
        _run_ip(f"-n {namespace} route add {local_ip} dev direct src {host.ip}")
        _run_ip(f"route replace {host.ip} dev {link} src {local_ip}")

    def _run_ip_at_bridge(self, arguments: str) -> None:
        _run_ip(f"-n {self._bridge} {arguments}")

    def _start(self, stack: ExitStack, command: str) -> None:
        # Both programs have a console, and exit when their standard input ends.
        arguments = ["ip", "netns", "exec", self._bridge, *command.split()]
        process = subprocess.Popen(
            arguments, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        stack.enter_context(process)
        stack.callback(process.kill)


@contextmanager
def running_sites(
    sites: Sequence[Sequence[Host]], round_trip_ms: float, loss_percent: float = 0
) -> Iterator[SiteNetwork]:
    """Create the network, and set the hosts' addresses. Raises RunError if this machine can't do that.

    About ``loss_percent`` of the packets from one site to another are lost, half on each site's link.
    """
    if reason := namespace_skip_reason():
        raise RunError(reason)
    if not all(map(shutil.which, ("vde_switch", "wirefilter"))):
        raise RunError("Delayed links need vde_switch and wirefilter (apt install vde-switch vde-wirefilter)")
    # Link names are limited to 15 characters. The prefix is random because the links of an earlier network
    # are removed asynchronously.
    prefix = f"si{os.urandom(3).hex()}"
    network = SiteNetwork(prefix, [host for site in sites for host in site])
    with ExitStack() as stack:
        stack.callback(network.remove)
        network.create()
        for number, hosts in enumerate(sites):
            network.add_site(f"site{number}", hosts, round_trip_ms / 4, loss_percent / 2, stack)
        yield network


def _run_ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
