"""Tests for docker-compose.sharded.yml, with each service in a network namespace instead of a container."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftkv import Client
from tools.harness.waiting import DEADLINE_S
from tools.nemesis.hosts import Host
from tools.nemesis.network import NamespaceNetwork, namespace_skip_reason

ROOT = Path(__file__).parents[3]


def image_environment() -> dict[str, str]:
    """Return the RAFTKV_* variables that the Dockerfile sets."""
    return dict(re.findall(r"(RAFTKV_\w+)=(\S+)", (ROOT / "Dockerfile").read_text(encoding="utf-8")))


@pytest.mark.deep
def test_sharded_compose_file_serves_same_keys_through_both_groups(tmp_path: Path) -> None:
    if why := namespace_skip_reason():
        pytest.skip(why)
    # Not in the machine's network: a new address there makes other tests' browsers abort their requests.
    command = ["unshare", "--net", sys.executable, "-m", __name__, str(tmp_path)]
    subprocess.run(command, cwd=ROOT, check=True)


def check_sharded_compose_file(directory: Path) -> None:
    text = (ROOT / "docker-compose.sharded.yml").read_text(encoding="utf-8")
    # Compose replaces ${VARIABLE:-default}.
    text = re.sub(r"\$\{\w+:-(\w+)}", r"\1", text)
    names = list(yaml.safe_load(text)["services"])
    hosts = [Host(name, 8000, 9000, directory) for name in names]
    network = NamespaceNetwork(f"dc{os.getpid()}", hosts)
    with ExitStack() as stack:
        stack.callback(network.remove)
        network.create()
        addresses = {host.name: host.ip for host in hosts}
        resolved = re.sub("|".join(names), lambda match: addresses[match[0]], text)
        services: dict[str, Any] = yaml.safe_load(resolved)["services"]

        def start(host: Host) -> subprocess.Popen[bytes]:
            service = services[host.ip]
            environment = {
                **image_environment(),
                "RAFTKV_TIMEOUT": str(DEADLINE_S),
                "RAFTKV_DATA_DIR": str(directory / host.name),
            }
            path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
            process = subprocess.Popen(
                [
                    *host.command_prefix,
                    *service.get("entrypoint", ["raftkv"]),
                    *service.get("command", ["serve"]),
                ],
                env={**os.environ, **environment, **service["environment"], "PATH": path},
                start_new_session=True,
            )
            stack.callback(process.wait)
            stack.callback(_stop, process)
            return process

        *nodes, join = hosts
        for node in nodes:
            start(node)
        with (
            Client(f"http://{nodes[0].ip}:8000", timeout=DEADLINE_S) as first,
            Client(f"http://{nodes[-1].ip}:8000", timeout=DEADLINE_S) as last,
        ):
            first.ready()
            last.ready()
            assert start(join).wait(DEADLINE_S) == 0
            keys = {str(number): b"%d" % number for number in range(8)}
            for key, value in keys.items():
                first.put(key, value)
            assert {key: last.get(key).value for key in keys} == keys


def _stop(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


if __name__ == "__main__":
    check_sharded_compose_file(Path(sys.argv[1]))
