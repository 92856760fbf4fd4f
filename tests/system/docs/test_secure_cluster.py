"""Tests for docs/operations/secure-cluster.md, with network namespaces as its three hosts."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from raftkv import Client
from tools.harness.pages import find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S
from tools.nemesis.hosts import Host
from tools.nemesis.network import NamespaceNetwork, namespace_skip_reason

PAGE = read_doc_page("docs/operations/secure-cluster.md")
# Copies to the directory of the other host.
SCP = 'set -e; scp() { for to; do :; done; cp -r "${@:1:$#-1}" "../${to%%:*}/${to#*:}"; }\n'


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    """Three hosts, each with an empty directory named after its address."""
    if why := namespace_skip_reason():
        pytest.skip(why)
    hosts = [Host(f"h{number}", 8001, 9001, tmp_path) for number in (1, 2, 3)]
    network = NamespaceNetwork(f"sp{os.getpid()}", hosts)
    try:
        network.create()
        for host in hosts:
            host.disk = tmp_path / host.ip
            host.disk.mkdir()
        yield hosts
    finally:
        network.remove()


def start(host: Host, commands: str) -> subprocess.Popen[str]:
    """Start ``commands`` on ``host``, with raftkv on the PATH."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.Popen(
        [*host.command_prefix, "bash", "-c", commands],
        cwd=host.disk,
        env={**os.environ, "PATH": path, "RAFTKV_TIMEOUT": str(DEADLINE_S)},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def run(host: Host, commands: str) -> str:
    output, _ = start(host, commands).communicate(timeout=DEADLINE_S)
    return output


@pytest.mark.deep
def test_documented_commands_start_three_node_tls_cluster(hosts: list[Host]) -> None:
    text = re.sub(r"10\.0\.0\.([123])", lambda match: hosts[int(match[1]) - 1].ip, PAGE)
    install, create, copy, names, serve, use = find_code_blocks(text, "sh")
    activate = install.splitlines()[1]
    with ExitStack() as stack:
        run(hosts[0], create)
        run(hosts[0], SCP + copy)
        for number, host in enumerate(hosts, 1):
            host_variables = names.replace("n1", f"n{number}").replace(hosts[0].ip, host.ip)
            node = start(host, host_variables + serve)
            stack.callback(node.communicate)
            stack.callback(_stop, node)
        urls = [f"https://{host.ip}:8001" for host in hosts]
        with Client(urls, ca=hosts[0].disk / "secrets" / "ca.crt") as client:
            client.ready(timeout=DEADLINE_S)
        output = run(hosts[0], "set -e\n" + use.replace(activate, ""))
    roles = re.findall(r"^n[123] +(leader|follower) ", output, re.MULTILINE)
    assert sorted(roles) == ["follower", "follower", "leader"], output
    assert output.endswith("world"), output


def _stop(process: subprocess.Popen[str]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
