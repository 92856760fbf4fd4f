"""Options from the command line, the environment and a TOML file, in this order of precedence."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftkv import __version__
from raftkv.cli import main
from tests.support.cli.faults import DEAD_URL, StartNode
from tests.support.cli.reports import members


def run(*arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(main, list(arguments), env=environment)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "raftkv.toml"


def test_version() -> None:
    assert run("--version").output == f"raftkv {__version__}\n"


def test_help_names_every_command_and_the_exit_codes() -> None:
    output = run("--help").output
    for word in ("serve", "local", "put", "get", "delete", "list", "status", "health", "3  outcome unknown"):
        assert word in output


def test_the_command_line_wins_over_the_environment_and_that_over_the_file(
    start_node: StartNode, file: Path
) -> None:
    one = start_node()
    two = start_node()
    three = start_node()
    file.write_text(f'endpoints = "{three.url}"\n')
    config = ("--config", str(file))
    assert run(*config, "health", "--endpoints", one.url, RAFTKV_ENDPOINTS=two.url).exit_code == 0
    assert run(*config, "health", RAFTKV_ENDPOINTS=two.url).exit_code == 0
    assert run(*config, "health").exit_code == 0
    assert [len(node.requests) for node in (one, two, three)] == [1, 1, 1]


@pytest.mark.parametrize("where", ["group", "command", "environment"])
def test_config_can_stand_in_three_places(start_node: StartNode, file: Path, where: str) -> None:
    node = start_node()
    file.write_text(f'endpoints = ["{DEAD_URL}", "{node.url}"]\n[put]\nif-absent = true\n')
    put = ("put", "k", "v")
    config = ("--config", str(file))
    arguments = {"group": (*config, *put), "command": (*put, *config), "environment": put}[where]
    environment = {"RAFTKV_CONFIG": str(file)} if where == "environment" else {}
    assert run(*arguments, **environment).exit_code == 0
    assert run(*arguments, **environment).exit_code == 1
    assert "if_absent=true" in node.requests[-1]


def test_the_config_of_a_nested_command(
    start_node: StartNode, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = start_node()
    monkeypatch.setattr(node.service, "members", members)
    file.write_text(f'[member.promote]\nendpoints = "{node.url}"\nforce = true\n')
    arguments = ["member", "promote", "n4", "--config", str(file)]
    assert CliRunner().invoke(main, arguments, prog_name="python -m raftkv").exit_code == 0
    assert "force=true" in node.requests[0]


def test_a_command_table_wins_over_the_top_and_its_config_over_the_groups(
    start_node: StartNode, file: Path, tmp_path: Path
) -> None:
    other = tmp_path / "other.toml"
    one = start_node()
    two = start_node()
    file.write_text(f'endpoints = "{DEAD_URL}"\n[health]\nendpoints = "{one.url}"\n')
    other.write_text(f'endpoints = "{two.url}"\n')
    assert run("--config", str(file), "health").exit_code == 0
    assert run("health", "--config", str(other), RAFTKV_CONFIG=str(file)).exit_code == 0
    assert [len(node.requests) for node in (one, two)] == [1, 1]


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
def test_a_bad_file_is_a_usage_error(file: Path, text: str, complaint: str) -> None:
    file.write_text(text)
    result = run("--config", str(file), "list")
    assert result.exit_code == 2
    assert complaint.lower() in result.output.lower()


def test_a_missing_file_is_a_usage_error(file: Path) -> None:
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
def test_bad_usage_is_2(arguments: tuple[str, ...]) -> None:
    assert run(*arguments).exit_code == 2
