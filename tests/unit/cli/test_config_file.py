"""Tests for reading options from the command line, the environment and a TOML file, in that precedence."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv import __version__
from raftkv.cli import main
from tests.support.cli.faults import DEAD_URL, StartNode
from tests.support.cli.reports import make_member_list


def run(*arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(main, list(arguments), env=environment)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "raftkv.toml"


def test_version_option_prints_package_version() -> None:
    assert run("--version").output == f"raftkv {__version__}\n"


def test_help_lists_main_commands_and_exit_code_for_unknown_outcome() -> None:
    output = run("--help").output
    for word in ("serve", "local", "put", "get", "delete", "list", "status", "health", "3  outcome unknown"):
        assert word in output


def test_command_line_overrides_environment_which_overrides_file(start_node: StartNode, file: Path) -> None:
    flag_node = start_node()
    env_node = start_node()
    file_node = start_node()
    file.write_text(f'endpoints = "{file_node.url}"\n')
    config = ("--config", str(file))
    assert run(*config, "health", "--endpoints", flag_node.url, RAFTKV_ENDPOINTS=env_node.url).exit_code == 0
    assert run(*config, "health", RAFTKV_ENDPOINTS=env_node.url).exit_code == 0
    assert run(*config, "health").exit_code == 0
    assert [len(node.requests) for node in (flag_node, env_node, file_node)] == [1, 1, 1]


@pytest.mark.parametrize("where", ["group", "command", "environment"])
def test_config_path_is_accepted_before_or_after_command_or_in_environment(
    start_node: StartNode, file: Path, where: str
) -> None:
    node = start_node()
    file.write_text(f'endpoints = ["{DEAD_URL}", "{node.url}"]\n[put]\nif-absent = true\n')
    put = ("put", "k", "v")
    config = ("--config", str(file))
    arguments = {"group": (*config, *put), "command": (*put, *config), "environment": put}[where]
    environment = {"RAFTKV_CONFIG": str(file)} if where == "environment" else {}
    assert run(*arguments, **environment).exit_code == 0
    assert run(*arguments, **environment).exit_code == 1
    assert "if_absent=true" in node.requests[-1]


def test_nested_toml_table_configures_subcommand(
    start_node: StartNode, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = start_node()
    monkeypatch.setattr(node.service, "members", make_member_list)
    file.write_text(f'[member.promote]\nendpoints = "{node.url}"\nforce = true\n')
    arguments = ["member", "promote", "n4", "--config", str(file)]
    assert CliRunner().invoke(main, arguments, prog_name="python -m raftkv").exit_code == 0
    assert "force=true" in node.requests[0]


def test_command_table_overrides_top_level_and_config_flag_overrides_environment(
    start_node: StartNode, file: Path, tmp_path: Path
) -> None:
    other = tmp_path / "other.toml"
    first = start_node()
    second = start_node()
    file.write_text(f'endpoints = "{DEAD_URL}"\n[health]\nendpoints = "{first.url}"\n')
    other.write_text(f'endpoints = "{second.url}"\n')
    assert run("--config", str(file), "health").exit_code == 0
    assert run("health", "--config", str(other), RAFTKV_CONFIG=str(file)).exit_code == 0
    assert [len(node.requests) for node in (first, second)] == [1, 1]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("endpoint = 'x'", "no command has the option 'endpoint'"),
        ("[put]\nreverse = true", "[put] has no option 'reverse'"),
        ("[putt]\nlimit = 1", "there is no command for [putt]"),
        ("limit = ", "Invalid value"),
        ("[list]\nlimit = 'many'", "'many' is not a valid integer"),
        ("endpoints = 'a:b'", "'a:b' is not an endpoint"),
    ],
)
def test_invalid_config_file_is_usage_error_with_reason(file: Path, text: str, complaint: str) -> None:
    file.write_text(text)
    result = run("--config", str(file), "list")
    assert result.exit_code == 2
    assert complaint.lower() in result.output.lower()


def test_missing_config_file_is_usage_error(file: Path) -> None:
    assert run("--config", str(file), "list").exit_code == 2


@pytest.mark.parametrize(
    "arguments",
    [
        ("put", ""),
        ("get", "k", "--consistency", "eventual"),
        ("get", "k", "--timeout", "5 s"),
        ("get", "k", "--timeout", "0s"),
        ("get", "k", "--timeout", "2h"),
        ("get", "k", "--endpoints", "ftp://h:1"),
        ("get", "k", "--endpoints", "http://h:1/v1"),
        ("get", "k", "--endpoints", "http://h:99999"),
        ("get", "k", "--endpoints", ","),
        ("list", "--limit", "0"),
        ("put", "k", "v", "--if-revision", "-1"),
        ("nonsense",),
    ],
)
def test_invalid_command_line_arguments_exit_2(arguments: tuple[str, ...]) -> None:
    assert run(*arguments).exit_code == 2
