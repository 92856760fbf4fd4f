"""Tests for ambient options: those read from the environment and from the top level of a config file."""

from pathlib import Path
from unittest.mock import patch

import click
import pytest
from click.core import ParameterSource
from click.testing import CliRunner

from raftkv.cli import ambient_options, main
from raftkv.cli.config_file import get_config_key
from raftkv.server import process
from tests.support.cli.contexts import ALL_CONTEXTS

COMMANDS = {context.command_path.removeprefix("raftkv "): context for context in ALL_CONTEXTS}
OPTIONS = {
    (name, get_config_key(option)): option
    for name, context in COMMANDS.items()
    for option in context.command.params
    if isinstance(option, click.Option)
}


def is_set(command: str, option: str, *arguments: str) -> bool:
    context = COMMANDS[command]
    with context.command.make_context(
        context.info_name, list(arguments), parent=context.parent, resilient_parsing=True
    ) as parsed:
        source = parsed.get_parameter_source(str(OPTIONS[command, option].name))
    return source in (ParameterSource.ENVIRONMENT, ParameterSource.DEFAULT_MAP)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("command", "option", "is_ambient"),
    [
        ("queue put", "id", False),
        ("lease grant", "id", False),
        ("service register", "id", False),
        ("put", "ttl", False),
        ("put", "lease", False),
        ("list", "limit", False),
        ("rollback", "yes", False),
        ("backup", "force", False),
        ("cron", "delete", False),
        ("cron", "backoff", False),
        ("recover", "force_new_cluster", False),
        ("get", "timeout", True),
        ("put", "idempotency_key", True),
        ("token create", "ttl", True),
        ("cert", "valid_for", True),
        ("import etcd", "only_users", True),
        ("serve", "id", True),
        ("restore", "id", True),
        ("recover", "data_dir", True),
        ("lock", "ttl", True),
        ("queue work", "ttl", True),
        ("backup", "retain", True),
        ("exec", "prefix", True),
        ("export", "prefix", True),
        ("sync", "check", True),
        ("import keys", "dry_run", True),
    ],
)
def test_only_allowlisted_options_are_read_from_environment_and_top_level_config(
    command: str, option: str, is_ambient: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text(f'[{command.replace(" ", ".")}]\n{option} = "1"')
    assert is_set(command, option, "--config", str(file))
    file.write_text(f'{option} = "1"')
    assert is_set(command, option, "--config", str(file)) == is_ambient
    monkeypatch.setenv(f"RAFTKV_{option.upper()}", "1")
    assert is_set(command, option) == is_ambient


def test_options_like_dry_run_have_env_vars_but_options_like_yes_and_force_do_not() -> None:
    for (command, name), option in OPTIONS.items():
        if name in ("dry_run", "check", "replicated", "consistency"):
            assert option.envvar, (command, name)
        if name in ("yes", "force"):
            assert not option.envvar, (command, name)


def test_env_var_allowlists_name_only_existing_options() -> None:
    listed = {
        (command, name) for command, names in ambient_options._OPTIONS_BY_COMMAND.items() for name in names
    }
    assert listed <= OPTIONS.keys()
    assert {name for _, name in OPTIONS} >= ambient_options._GLOBAL_OPTIONS


def test_serve_warns_about_no_longer_supported_top_level_config_keys_and_starts(tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text('id = "a"\ncluster = "a=127.0.0.1:9001"\ndata-dir = "data"\nforce = true')
    with patch.object(process, "serve") as serve, patch("raftkv.base.logs.configure_logging"):
        result = CliRunner().invoke(main, ["--config", str(file), "serve"])
    assert result.exit_code == 0
    assert serve.call_args.args[0].node_id == "a"
    assert "'force' is ignored at the top level" in result.stderr
    assert "'id'" not in result.stderr


def test_one_off_backup_ignores_metrics_listen_env_var(tmp_path: Path) -> None:
    arguments = ["backup", str(tmp_path / "backup")]
    with patch("raftkv.cli.backup.backup._save_backup_and_report") as save:
        result = CliRunner().invoke(main, arguments, env={"RAFTKV_METRICS_LISTEN": "0.0.0.0:9180"})
    assert (result.exit_code, save.call_count) == (0, 1)


@pytest.mark.parametrize("setting", ["limit = [1]", "limit = inf", "ca = 1.5", "reverse = 2026-01-01"])
def test_wrong_toml_type_is_usage_error_only_for_configured_command(setting: str, tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text(f"[list]\n{setting}")
    result = CliRunner().invoke(main, ["list", "--config", str(file)])
    assert result.exit_code == 2
    assert f"{file} has the wrong type" in result.stderr
    assert CliRunner().invoke(main, ["completion", "zsh", "--config", str(file)]).exit_code == 0


def test_toml_number_is_rejected_for_path_option(tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text("[export]\nbackup = 1")
    assert "has the wrong type" in CliRunner().invoke(main, ["export", "--config", str(file)]).stderr


@pytest.mark.parametrize("table", ["", "[serve]"])
@pytest.mark.parametrize("setting", ['history-retention = "5400"', "archive_retention = 5400"])
def test_node_rejects_unitless_retention_in_config_file(table: str, setting: str, tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text(f'{table}\nid = "a"\ncluster = "a=127.0.0.1:9001"\ndata-dir = "data"\n{setting}')
    with patch.object(process, "serve") as serve, patch("raftkv.base.logs.configure_logging"):
        result = CliRunner().invoke(main, ["--config", str(file), "serve"])
    assert result.exit_code == 2
    assert "5400 needs a unit" in result.stderr
    serve.assert_not_called()


def test_backup_rejects_unitless_retention_in_config_file(tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text("retain = 7\nhistory-retention = 60")
    result = CliRunner().invoke(main, ["--config", str(file), "backup", "--follow", str(tmp_path)])
    assert result.exit_code == 2
    assert "7 needs a unit" in result.stderr
    assert "Warning" not in result.stderr
