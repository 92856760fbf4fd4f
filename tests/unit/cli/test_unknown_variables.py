"""Tests for how ``raftkv serve`` reports environment variables that have no effect."""

import os
import re
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.ambient_options import find_unknown_env_vars
from raftkv.cli.node.serve import serve
from raftkv.server import process
from tests.support.cli.contexts import ALL_CONTEXTS
from tools.harness.certificates import node_files

ROOT = Path(__file__).parents[3]


def run_serve(*arguments: str, **variables: str) -> None:
    with patch.object(process, "serve"), patch("raftkv.base.logs.configure_logging"):
        result = CliRunner().invoke(main, ["serve", "--data-dir", "unused", *arguments], env=variables)
    assert result.exit_code == 0, result.output


def find_unknown(variables: set[str], value: str = "1") -> list[str]:
    with patch.dict(os.environ, dict.fromkeys(variables, value), clear=True):
        return find_unknown_env_vars([str(option.envvar) for option in serve.params])


def test_unknown_variables_are_logged_without_values(caplog: pytest.LogCaptureFixture) -> None:
    run_serve(RAFTKV_LOG_LEVELS="secret", RAFTKV_YES="secret", RAFTKV_QUOTA_BYTES="1GiB")
    assert [set(re.findall(r"RAFTKV_\w+", message)) for message in caplog.messages] == [
        {"RAFTKV_LOG_LEVELS", "RAFTKV_LOG_LEVEL"},
        {"RAFTKV_YES"},
    ]
    assert "secret" not in caplog.text


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("RAFTKV_ROOT_TOKEN_FILE", "", "RAFTKV_ROOT_TOKEN_FILE to"),
        ("RAFTKV_ROOT_TOKEN", "secret", "RAFTKV_ROOT_TOKEN_FILE to"),
        ("RAFTKV_ROOT_TOKEN", "", "RAFTKV_ROOT_TOKEN_FILE to"),
        ("RAFTKV_ROOT_PASSWORD", "secret", "RAFTKV_ROOT_TOKEN_FILE to"),
        ("RAFTKV_ROT_TOKEN_FILE", "secret", "RAFTKV_ROOT_TOKEN_FILE to"),
        ("RAFTKV_TLS_CERT", "", "PEM files"),
        ("RAFTKV_TLS_KEY", "", "PEM files"),
        ("RAFTKV_TLS_CA", "", "PEM files"),
        ("RAFTKV_TLS", "true", "PEM files"),
        ("RAFTKV_TLS_CERT_FILE", "secret", "PEM files"),
        ("RAFTKV_KEY_FILE", "secret", "PEM files"),
        ("RAFTKV_CLIENT_CERT_AUTH", "", "true or false"),
        ("RAFTKV_CLIENT_AUTH", "true", "true or false"),
        ("RAFTKV_AUDIT_LOG", "", "RAFTKV_AUDIT_LOG to"),
        ("RAFTKV_AUDIT_LOGS", "secret", "RAFTKV_AUDIT_LOG to"),
        ("RAFTKV_AUDIT_LOG_FILE", "secret", "RAFTKV_AUDIT_LOG to"),
    ],
)
def test_node_refuses_to_start_if_security_variable_has_no_effect(
    variable: str, value: str, advice: str
) -> None:
    with patch.object(process, "serve") as start:
        result = CliRunner().invoke(main, ["serve", "--data-dir", "unused"], env={variable: value})
    assert (result.exit_code, start.call_count) == (78, 0)
    assert f"{variable} is {'unknown' if find_unknown({variable}) else 'empty'}" in result.stderr
    assert advice in result.stderr
    assert "secret" not in result.output


def test_node_starts_if_protection_is_configured_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("0123456789abcdef0123")
    run_serve("--root-token-file", str(tmp_path / "token"), RAFTKV_ROOT_TOKEN_FILE="")
    run_serve(RAFTKV_ROOT_TOKEN_FILE=str(tmp_path / "token"), RAFTKV_ROOT_TOKEN="secret")
    ca, cert, key = node_files()
    (tmp_path / "node.toml").write_text(f'tls-ca = "{ca}"\ntls-cert = "{cert}"\ntls-key = "{key}"')
    run_serve("--config", str(tmp_path / "node.toml"), RAFTKV_TLS_CERT="", RAFTKV_TLS="true")


def test_node_starts_with_variables_that_ask_for_no_protection() -> None:
    run_serve(RAFTKV_TOKEN="secret", RAFTKV_TOKEN_FILE="", RAFTKV_CA="", RAFTKV_CLIENT_CERT="app.crt")
    run_serve(
        RAFTKV_TLS="false",
        RAFTKV_AUDIT="off",
        RAFTKV_CLIENT_CERT_AUTH="false",
        RAFTKV_TLS_PORT="tcp://192.0.2.1:8000",
    )


def test_variables_of_all_commands_are_known() -> None:
    variables = {str(option.envvar) for context in ALL_CONTEXTS for option in context.command.params}
    assert "RAFTKV_NODES" in variables
    assert find_unknown(variables) == []


@pytest.mark.parametrize(
    "pattern",
    [
        *("Dockerfile", "docker-compose*.yml", "deploy/chart/templates/*"),
        *("raftkv/client/**/*.py", "raftkv/cli/coordination/*.py", "raftkv/testing/*.py"),
        *("scripts/test", "tools/harness/*.py"),
    ],
)
def test_variables_of_deployments_clients_and_test_clusters_are_known(pattern: str) -> None:
    text = "\n".join(path.read_text(encoding="utf-8") for path in ROOT.glob(pattern))
    variables = set(re.findall(r"\bRAFTKV_\w+", text))
    assert variables
    assert find_unknown(variables) == []


@pytest.mark.parametrize("service", ["RAFTKV", "RAFTKV_EU_BACKUP"])
def test_kubernetes_service_links_are_known(service: str) -> None:
    suffixes = ["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_CLIENT_API"]
    suffixes += [f"PORT_8000_TCP{part}" for part in ("", "_ADDR", "_PORT", "_PROTO")]
    assert find_unknown({f"{service}_{suffix}" for suffix in suffixes}) == []
    assert find_unknown({f"{service}_PORT"}, "tcp://192.0.2.1:8000") == []


def test_port_number_is_not_mistaken_for_service_link() -> None:
    assert find_unknown({"RAFTKV_PEER_PORT"}, "9000") == ["RAFTKV_PEER_PORT"]
