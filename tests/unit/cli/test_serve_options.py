"""Tests for how ``raftkv serve`` builds a ``Config`` from its options."""

from dataclasses import fields
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from raftkv import node_config
from raftkv.cli import main
from raftkv.cli.node.serve import serve
from raftkv.config import Config

CLUSTER = ("--cluster", "n1=127.0.0.1:9001,n2=10.0.0.2:9002")


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> list[Config]:
    """Record each ``Config`` instead of starting a node with it."""
    configs: list[Config] = []
    monkeypatch.setattr("raftkv.server.process.serve", configs.append)
    monkeypatch.setattr("raftkv.base.logs.configure_logging", lambda *_, **__: None)
    return configs


def run(*arguments: str, **environment: str | None) -> None:
    line = ["serve", "--id", "n2", "--data-dir", "unused", *arguments]
    result = CliRunner().invoke(main, line, env=environment)
    assert result.exit_code == 0, result.output


def test_every_config_field_has_option_with_help_text() -> None:
    helps = {param.name: param.help for param in serve.params if isinstance(param, click.Option)}
    assert [field.name for field in fields(Config) if field.init and not helps[field.name]] == []
    assert helps["tls_key"] == "Private key of --tls-cert, in PEM format."


def test_option_defaults_match_config_defaults(served: list[Config]) -> None:
    run(*CLUSTER)
    addresses = {"listen": "127.0.0.1:8001", "peer_listen": "127.0.0.1:9002", "cluster": CLUSTER[1]}
    assert served == [node_config("n2", "unused", **addresses)]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("option", "field", "value"),
    [
        ("--drain-timeout 2", "drain_ms", 2000),
        ("--archive-retention 30d", "archive_ms", 30 * 86_400_000),
        ("--scrub-interval 2m", "scrub_interval_s", 120),
        ("--snapshot-send-bytes-per-s 2MiB", "snapshot_send_bytes_per_s", 2 << 20),
        ("--min-free-disk 1GB", "min_free_disk", 10**9),
        ("--max-watches 7", "max_watches", 7),
        ("--max-clock-drift 0.2", "max_clock_drift", 0.2),
        ("--no-repair", "repair", False),
        ("--insecure", "insecure", True),
        ("--audit-log a.log", "audit_log", Path("a.log")),
        ("--allow-host a --allow-host b", "allow_host", ("a", "b")),
    ],
)
def test_option_is_parsed_into_type_and_unit_of_config_field(
    served: list[Config], option: str, field: str, value: object
) -> None:
    run(*CLUSTER, *option.split())
    assert [getattr(config, field) for config in served] == [value]


def test_duration_flag_overrides_environment_which_overrides_file(
    served: list[Config], tmp_path: Path
) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text('heartbeat = "10ms"\nquota-bytes = "1GiB"\nmemory_bytes = 2097152\n')
    arguments = (*CLUSTER, "--config", str(file))
    variables = {"RAFTKV_HEARTBEAT": "20ms"}
    run(*arguments)
    run(*arguments, **variables)
    run(*arguments, "--heartbeat", "30ms", **variables)
    assert [config.heartbeat_ms for config in served] == [10, 20, 30]
    assert (served[0].quota_bytes, served[0].memory_bytes) == (1 << 30, 2 << 20)


def test_unknown_option_is_rejected_as_flag_and_in_file(served: list[Config], tmp_path: Path) -> None:
    line = ["serve", "--data-dir", "unused"]
    file = tmp_path / "raftkv.toml"
    file.write_text('archive-ms = "30d"')
    for option in ("--archive-ms=30d", f"--config={file}"):
        assert CliRunner().invoke(main, [*line, option]).exit_code == 2
    assert not served


def test_config_error_names_option_instead_of_field() -> None:
    result = CliRunner().invoke(main, ["serve", "--data-dir", "unused", "--drain-timeout", "0"])
    assert (result.exit_code, "--drain-timeout must be positive" in result.stderr) == (78, True)


@pytest.mark.parametrize(
    ("option", "ending"),
    [
        ("--request-timeout 2m", "--request-timeout must not be above --max-request-timeout"),
        ("--segment-bytes 1KiB", "--segment-bytes must be at least 4 KiB"),
        ("--drain-timeout soon", "a number with one unit, such as 500ms, 30s, 90m, 2h or 7d"),
    ],
)
def test_validation_errors_use_command_line_names_and_units(option: str, ending: str) -> None:
    result = CliRunner().invoke(main, ["serve", "--data-dir", "unused", *option.split()])
    assert result.stderr.endswith(f"{ending}\n")


@pytest.mark.parametrize(
    ("arguments", "variable", "expected"),
    [
        (CLUSTER, None, "127.0.0.1:9002"),
        ((*CLUSTER, "--peer-listen", "127.0.0.1:9001"), None, "127.0.0.1:9001"),
        (CLUSTER, "0.0.0.0:9000", "0.0.0.0:9000"),
        (("--join", "http://127.0.0.1:1"), None, "127.0.0.1:9001"),
    ],
    ids=["from --cluster", "option", "environment", "joining"],
)
def test_peer_listen_defaults_to_port_from_cluster_option_unless_set(
    served: list[Config], arguments: tuple[str, ...], variable: str | None, expected: str
) -> None:
    run(*arguments, RAFTKV_PEER_LISTEN=variable)
    assert [str(config.peer_listen) for config in served] == [expected]
