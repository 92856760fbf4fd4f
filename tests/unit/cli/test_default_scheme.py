"""Tests for endpoints that are written as ``HOST:PORT``."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from raftkv import Client
from raftkv.cli import main
from raftkv.client.http.session import HttpSession
from tests.support.cli.faults import StartNode
from tools.harness.certificates import user_files


@pytest.mark.parametrize(
    ("arguments", "variables", "scheme"),
    [
        ({}, {}, "http"),
        ({"ca": "ca.crt"}, {}, "https"),
        ({"cert": "me.crt"}, {}, "https"),
        ({}, {"RAFTKV_CA": "ca.crt"}, "https"),
        ({}, {"RAFTKV_CERT": "me.crt"}, "https"),
        ({"ca": ""}, {"RAFTKV_CA": "ca.crt"}, "http"),
    ],
)
def test_client_assumes_https_with_ca_or_certificate(
    arguments: dict[str, Any], variables: dict[str, str], scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with Client("a:1,http://b:1", **arguments) as client, client.with_endpoints("c:1") as other:
        assert (*client.endpoints, *other.endpoints) == (f"{scheme}://a:1", "http://b:1", f"{scheme}://c:1")


@pytest.mark.parametrize("source", ["before", "after", "environment", "file"])
def test_command_assumes_https_wherever_ca_is_given(
    source: str, tmp_path: Path, start_node: StartNode
) -> None:
    node = start_node()
    address = node.url.removeprefix("http://")
    ca = str(user_files()[0])
    (tmp_path / "raftkv.toml").write_text(f'ca = "{ca}"')

    def check_health(endpoint: str) -> str:
        arguments = {
            "before": ["--ca", ca, "--endpoints", endpoint],
            "after": ["--endpoints", endpoint, "--ca", ca],
            "environment": ["--endpoints", endpoint],
            "file": ["--endpoints", endpoint, "--config", str(tmp_path / "raftkv.toml")],
        }[source]
        variables = {"RAFTKV_CA": ca if source == "environment" else None}
        return CliRunner().invoke(main, ["health", *arguments], env=variables).output

    assert check_health(address).startswith(f"https://{address} is ")
    assert check_health(node.url) == f"{node.url} is running\n"
    assert CliRunner().invoke(main, ["health", "--endpoints", address]).output == f"{node.url} is running\n"


@pytest.mark.usefixtures("command_loop")
@pytest.mark.parametrize(("ca", "url"), [("ca.crt", "https://b:1"), ("", "http://b:1")])
def test_probe_assumes_https_with_ca(ca: str, url: str) -> None:
    with (
        patch.object(HttpSession, "fetch", return_value=(200, {}, b"{}")) as fetch,
        Client("a:1", ca=ca) as client,
    ):
        client.nodes.health("b:1")
    assert fetch.call_args.args[1] == url
