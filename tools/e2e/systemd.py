"""Follow the manual's steps for three hosts on containers with a real systemd: install, restore, add a token.

The test kills the leader before the restore, checks every node's data after it, and then restores again. It
only replaces the manual's addresses, and runs the installation's first step once, for the image.

It needs Docker 20.10 or newer. The containers aren't privileged, but systemd needs CAP_SYS_ADMIN for its
mounts, so they are no security boundary.
"""

import argparse
import json
import os
import re
import secrets
import shutil
import subprocess
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tools.bench.common.harness import echo, report_verdict, run_main
from tools.e2e.compose import docker, wait_until
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page

INSTALLATION = ("docs/operations/cluster.md", "Install with systemd")
REHEARSAL = ("docs/operations/backups.md", "Rehearse a restore")
APPLICATION = ("docs/operations/security.md", "Share a cluster")
PROJECT = f"raftkv-systemd-{os.getpid()}"
NODES = ("n1", "n2", "n3")
CHECKOUT_FILES = ("pyproject.toml", "README.md", "LICENSE")

# The masked units would change the kernel or the devices, which the containers share with this machine.
DOCKERFILE = r"""
FROM python:3.15-slim
ENV container=docker
RUN apt-get update && apt-get install -y --no-install-recommends systemd dbus openssh-server \
 && systemctl mask systemd-sysctl systemd-binfmt systemd-modules-load systemd-timesyncd systemd-random-seed \
    systemd-pstore systemd-remount-fs modprobe@.service getty.target console-getty timers.target \
    systemd-journald-audit.socket proc-sys-fs-binfmt_misc.automount dev-hugepages.mount \
    sys-fs-fuse-connections.mount sys-kernel-config.mount sys-kernel-debug.mount sys-kernel-tracing.mount \
 && echo ReadKMsg=no >>/etc/systemd/journald.conf \
 && : >/etc/machine-id \
 && ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519 \
 && cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys \
 && echo 'StrictHostKeyChecking accept-new' >/root/.ssh/config
WORKDIR /root
COPY . .
RUN bash -e install.sh
STOPSIGNAL SIGRTMIN+3
"""

# Docker mounts the cgroups read-only. In a private cgroup namespace, a new mount shows only the container's
# own. Processes outside the container would be listed as 0.
BOOT_SCRIPT = """
umount --recursive /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
if grep -qx 0 /sys/fs/cgroup/cgroup.procs; then echo 'the container has no cgroup of its own'; exit 1; fi
mount --make-rshared /
exec /lib/systemd/systemd
"""
CONTAINER_OPTIONS = (
    *("--cgroupns=private", "--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined"),
    *("--tmpfs=/run", "--tmpfs=/run/lock"),
)


@dataclass(frozen=True)
class Step:
    """A numbered step of the manual."""

    number: int
    nodes: tuple[str, ...]
    commands: str


def read_steps(page: str, heading: str) -> dict[int, Step]:
    """Return a section's steps by number. Each must name its hosts, and have one block of commands."""
    section = extract_section(read_doc_page(page), heading)
    steps = {}
    for number, hosts, text in re.findall(r"(?ms)^### (\d+)\. On (all hosts|n1):(.*?)(?=^##|\Z)", section):
        (block,) = find_code_blocks(text, "sh")
        nodes = NODES if hosts == "all hosts" else (hosts,)
        steps[int(number)] = Step(int(number), nodes, block)
    assert list(steps) == list(range(1, len(find_code_blocks(section, "sh")) + 1)), "a block is in no step"
    return steps


class Hosts:
    """The three containers. ``addresses`` has the address of each node, in brackets if it is IPv6."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self.addresses = addresses

    def try_run(self, node: str, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script in a new login shell of root, so that it can't rely on an earlier one's variables."""
        command = ["docker", "exec", f"{PROJECT}-{node}", "bash", "--login", "-c", script]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    def run(self, node: str, script: str) -> str:
        """Run a script, and return its stdout. It must succeed, and stops at the first failure."""
        result = self.try_run(node, f"set -e\n{script}")
        assert result.returncode == 0, f"on {node}:\n{script}\nfailed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def follow(self, step: Step) -> list[str]:
        """Run a step on its hosts, and return the stdout of each.

        The first host finishes before the others begin, as for a user with one terminal.
        """
        commands = re.sub(r"10\.0\.0\.([123])", lambda match: self.addresses[f"n{match[1]}"], step.commands)
        first, *others = step.nodes
        outputs = [self.run(first, commands)]
        with ThreadPoolExecutor() as pool:
            outputs += pool.map(lambda node: self.run(node, commands), others)
        echo(f"Step {step.number} on {', '.join(step.nodes)}:\n{textwrap.indent(outputs[0], '    ')}".strip())
        return outputs

    def read_property(self, node: str, name: str) -> str:
        return self.run(node, f"systemctl show raftkv --value --property {name}").strip()

    def wait_for_leader(self) -> str:
        """Wait until ``systemctl status`` shows one leader and two followers, and return the leader."""
        roles: dict[str, str] = {}

        def have_roles() -> bool:
            for node in NODES:
                status = self.try_run(node, "systemctl status raftkv --lines 0").stdout
                match = re.search(r"Status: .*?\b(leader|follower)\b", status, re.IGNORECASE)
                roles[node] = match[1].lower() if match else ""
            return sorted(roles.values()) == ["follower", "follower", "leader"]

        wait_until(have_roles, "systemctl status shows one leader and two followers")
        return next(node for node in NODES if roles[node] == "leader")

    def expect_keys(self, expected: dict[str, str]) -> None:
        """Check that each node's own copy of the store has exactly these keys and values."""
        for node, address in self.addresses.items():
            command = f"raftkv list --endpoints 'https://{address}:8001' --output json --timeout 30s"
            # After a linearizable read, the node has caught up.
            self.run(node, command)
            items = json.loads(self.run(node, f"{command} --consistency stale"))
            actual = {item["key"]: item["value"] for item in items}
            assert actual == expected, f"{node} has {actual}, instead of {expected}"


def build_image(installation: Step) -> None:
    with tempfile.TemporaryDirectory() as directory:
        context = Path(directory)
        for name in ("raftkv", "deploy"):
            shutil.copytree(
                ROOT / name, context / "raftkv" / name, ignore=shutil.ignore_patterns("__pycache__")
            )
        for name in CHECKOUT_FILES:
            shutil.copy(ROOT / name, context / "raftkv")
        (context / "install.sh").write_text(installation.commands, encoding="utf-8")
        (context / "Dockerfile").write_text(DOCKERFILE, encoding="utf-8")
        docker("build", "--force-rm", "--tag", PROJECT, directory)


@contextmanager
def running_hosts(*, ipv6: bool) -> Iterator[Hosts]:
    """Boot the containers, on a network of their own."""
    with ExitStack() as stack:
        subnet = f"fd{secrets.token_hex(1)}:{secrets.token_hex(2)}::/64"
        docker("network", "create", *(("--ipv6", "--subnet", subnet) if ipv6 else ()), PROJECT)
        stack.callback(docker, "network", "rm", PROJECT)
        addresses = {}
        for node in NODES:
            name = f"{PROJECT}-{node}"
            options = ("--name", name, "--network", PROJECT, *CONTAINER_OPTIONS)
            docker("create", *options, PROJECT, "sh", "-ec", BOOT_SCRIPT)
            stack.callback(docker, "rm", "--force", name)
            docker("start", name)
            network = json.loads(docker("inspect", name))[0]["NetworkSettings"]["Networks"][PROJECT]
            addresses[node] = f"[{network['GlobalIPv6Address']}]" if ipv6 else network["IPAddress"]
        hosts = Hosts(addresses)
        try:
            wait_until(
                lambda: all(hosts.try_run(node, "systemctl is-active ssh").returncode == 0 for node in NODES),
                "the hosts boot",
            )
            yield hosts
        except Exception:
            for node in NODES:
                echo(
                    docker("logs", f"{PROJECT}-{node}") + hosts.try_run(node, "journalctl --lines 15").stdout
                )
            raise


def kill_leader(hosts: Hosts) -> None:
    leader = hosts.wait_for_leader()
    hosts.run(leader, "systemctl kill --signal KILL raftkv")
    hosts.run(leader, "raftkv put failover survived --timeout 30s")
    wait_until(lambda: hosts.read_property(leader, "NRestarts") == "1", f"systemd restarts {leader}")
    hosts.wait_for_leader()
    hosts.expect_keys({"failover": "survived"})
    echo(f"The leader {leader} was killed, and systemd has restarted it")


def check_journal(hosts: Hosts) -> None:
    """n1 has started without the others, and must have warned of that."""
    # Unlike --unit, this match excludes systemd's own messages about the service.
    warnings = hosts.run("n1", "journalctl --quiet _SYSTEMD_UNIT=raftkv.service --priority warning")
    assert warnings, "journalctl shows no warnings"
    assert '"level": "info"' not in warnings, warnings
    echo(f"The warnings of n1:\n{textwrap.indent(warnings.strip(), '    ')}")


def restore(hosts: Hosts, steps: dict[int, Step], expected: dict[str, str]) -> None:
    """Follow the steps of a real restore, after which the store must have the ``expected`` keys."""
    hosts.follow(steps[2])
    # The trial's own nodes must not pick up the config file that the page has put in the environment.
    hosts.run("n1", "raftkv snapshot verify --restore restore.snap")
    hosts.run("n1", "raftkv put unsaved lost")
    hosts.follow(steps[3])
    outputs = hosts.follow(steps[4])
    hosts.expect_keys(expected)
    checksums = re.findall(r"checksum (\w+)", "".join(outputs))
    assert (len(checksums), len(set(checksums))) == (len(NODES), 1), outputs
    (output,) = hosts.follow(steps[5])
    assert "rehearsal/before" in output, output
    hosts.follow(steps[6])
    hosts.wait_for_leader()


def follow_manual(hosts: Hosts, installation: Sequence[Step]) -> None:
    for step in installation:
        hosts.follow(step)
    for node in NODES:
        readable = hosts.run(node, "find /etc/raftkv -type f -perm /go=r -not -name '*.crt'")
        assert not readable, f"others can read these secrets on {node}:\n{readable}"
    check_journal(hosts)
    kill_leader(hosts)

    rehearsal = read_steps(*REHEARSAL)
    hosts.follow(rehearsal[1])
    expected = {"failover": "survived", "rehearsal/before": "kept"}
    hosts.expect_keys(expected | {"rehearsal/after": "lost"})
    restore(hosts, rehearsal, expected)
    echo("All nodes have the writes before the backup, and none after it")

    hosts.run("n1", "raftkv put real data")
    restore(hosts, rehearsal, expected | {"real": "data"})
    echo("The restored cluster's backup works, too")

    application = read_steps(*APPLICATION)
    hosts.follow(application[1])
    assert hosts.follow(application[2]) == ["hello\n"]
    hosts.expect_keys(expected | {"real": "data", "shop/greeting": "hello"})
    echo("An application has connected with its own token")
    hosts.follow(application[3])
    hosts.expect_keys(expected | {"real": "data"})
    echo("Its tenant has been erased")


def main(arguments: Sequence[str] | None) -> int:
    parser = argparse.ArgumentParser("e2e systemd", description=__doc__)
    parser.add_argument("--ipv6", action="store_true", help="give the hosts IPv6 addresses")
    options = parser.parse_args(arguments)
    first, *others = read_steps(*INSTALLATION).values()
    build_image(first)
    try:
        with running_hosts(ipv6=options.ipv6) as hosts:
            follow_manual(hosts, others)
    finally:
        docker("rmi", "--no-prune", PROJECT)
    return report_verdict("systemd", [], [])


if __name__ == "__main__":
    run_main(main)
