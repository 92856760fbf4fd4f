"""Tests for the CLI's defaults and environment variables in containers."""

import re
from unittest.mock import patch

import click
import pytest
from click.testing import CliRunner

from raftkv import cli
from raftkv.cli.group import LazyCommandGroup
from raftkv.server import process
from tools.harness.pages import ROOT


@pytest.mark.parametrize(("value", "port"), [("tcp://10.96.0.7:8000", "8001"), ("8005", "8005")])
def test_port_variable_injected_by_kubernetes_service_is_ignored(value: str, port: str) -> None:
    command = click.Command("show", params=[click.Option(["--port"], default=8001)])
    command.callback = lambda port: click.echo(f"{port}")
    with patch.object(cli, "show", command, create=True):
        group = LazyCommandGroup(sections={"Commands": {"local": "raftkv.cli:show"}})
        assert CliRunner().invoke(group, ["local"], env={"RAFTKV_PORT": value}).output == f"{port}\n"


def test_serve_without_id_and_cluster_defaults_to_single_node() -> None:
    image = {
        "RAFTKV_DATA_DIR": "/data",
        "RAFTKV_LISTEN": "[::]:8000",
        "RAFTKV_PEER_LISTEN": "[::]:9000",
    }
    with patch.object(process, "serve") as serve, patch("raftkv.base.logs.configure_logging"):
        assert CliRunner().invoke(cli.main, ["serve"], env=image).exit_code == 0
        assert "missing --cluster" in CliRunner().invoke(cli.main, ["serve", "--id=n2"], env=image).output
        assert "missing --id" in CliRunner().invoke(cli.main, ["serve", "--join=http://a"], env=image).output
    (call,) = serve.call_args_list
    assert (call.args[0].node_id, call.args[0].peer_address) == ("n1", "127.0.0.1:9000")


def test_image_and_chart_listen_on_ipv6_and_ipv4() -> None:
    paths = [ROOT / "Dockerfile", *ROOT.glob("deploy/chart/templates/*")]
    text = "".join(path.read_text() for path in paths)
    assert re.findall(r'_LISTEN(?:=|, value: ")(\S+):\d+', text) == ["[::]"] * 4
