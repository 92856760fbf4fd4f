"""Tests for service discovery by a real Prometheus, configured as in docs/guide/locks.md."""

import json
import shutil
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import yaml

from raftkv import Client, Permission
from raftkv.launcher import reserve_ports
from tests.support.api.accounts import ROOT_TOKEN
from tools.harness.certificates import node_files
from tools.harness.cluster import HarnessNode
from tools.harness.pages import find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S, block_until

# Debian changes the defaults of these options.
PATH_OPTIONS = ("--config.file=prometheus.yml", "--storage.tsdb.path=series")

pytestmark = pytest.mark.skipif(
    shutil.which("prometheus") is None, reason="prometheus isn't installed (Debian: prometheus)"
)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def configuration(node_url: str) -> str:
    """The page's job, with its URL for a secured cluster, and with short intervals."""
    text = read_doc_page("docs/guide/locks.md").replace("https://127.0.0.1:8001", node_url)
    config, (secured,) = (yaml.safe_load(textwrap.dedent(block)) for block in find_code_blocks(text, "yaml"))
    config["scrape_configs"][0]["http_sd_configs"] = [secured | {"refresh_interval": "500ms"}]
    return yaml.safe_dump(config | {"global": {"scrape_interval": "1s"}})


def active_targets(address: str) -> list[dict[str, Any]]:
    """Return the targets that Prometheus scrapes, or an empty list during its startup."""
    try:
        with urlopen(f"http://{address}/api/v1/targets", timeout=DEADLINE_S) as response:
            return list(json.load(response)["data"]["activeTargets"])
    except HTTPError as error:
        error.close()
        return []
    except OSError:
        return []


def test_prometheus_scrapes_registered_service_until_deregistration(tmp_path: Path, stack: ExitStack) -> None:
    metrics, address = (f"127.0.0.1:{port}" for port in reserve_ports(2))
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    options = ("--root-token-file", str(tmp_path / "root.token"), "--metrics-listen", metrics)
    (node,) = HarnessNode.plan_cluster(tmp_path, 1, options=options)
    files = node_files()
    node.tls = (files.certificate, files.key, files.ca)
    node.start()
    stack.callback(node.kill)

    client = stack.enter_context(Client(node.url, token=ROOT_TOKEN, ca=files.ca, timeout=DEADLINE_S))
    client.ready()
    client.roles.set("discovery", [Permission(("read",), key="web")])
    client.users.set("prometheus", roles=["discovery"])
    (tmp_path / "prometheus.token").write_text(f"{client.tokens.create('prometheus').token}\n")
    shutil.copy(files.ca, tmp_path / "ca.crt")
    (tmp_path / "prometheus.yml").write_text(configuration(node.url))

    # The node's own metrics stand in for those of a service.
    with client.register("web", f"http://{metrics}/", ttl="1h", meta={"zone": "a", "rack.row": 7}):
        process = subprocess.Popen(
            ["prometheus", f"--web.listen-address={address}", *PATH_OPTIONS], cwd=tmp_path
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        (target,) = block_until(
            lambda: [candidate for candidate in active_targets(address) if candidate["health"] == "up"],
            "a scrape",
        )
    labels = {"job": "web", "instance": metrics, "service": "web", "zone": "a", "rack_row": "7"}
    assert target["labels"] == labels
    block_until(lambda: not active_targets(address), "the end of the target")
    assert process.poll() is None
