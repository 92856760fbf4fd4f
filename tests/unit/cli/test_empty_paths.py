"""Tests that an empty path is refused by every command, wherever it is set, and in Python."""

import os
import re
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import pytest
from click.testing import CliRunner

from raftkv import AsyncClient, backup, node_config
from raftkv.cli import main
from raftkv.errors import FatalNodeError
from tests.support.cli.contexts import ALL_CONTEXTS

# By name, too, so that a new parameter can't escape the rule by lacking a path type.
LOOKS_LIKE_PATH = re.compile(r"(.*_)?(file|dir|directory|path|source|backup)", re.IGNORECASE)
PATHS = [
    (context, parameter)
    for context in ALL_CONTEXTS
    for parameter in context.command.params
    if isinstance(parameter.type, click.Path | click.File)
    or (
        parameter.type is click.STRING
        and any(LOOKS_LIKE_PATH.fullmatch(text or "") for text in (parameter.name, parameter.metavar))
    )
]
NODE: dict[str, Any] = {"listen": "127.0.0.1:1", "peer_listen": "127.0.0.1:2", "cluster": "n1=127.0.0.1:2"}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def parse(context: click.Context, parameter: click.Parameter, arguments: list[str], **settings: Any) -> Any:
    """Parse one parameter of a command, without those that the command also requires."""
    command = click.Command(context.command.name, params=[parameter])
    with command.make_context(context.info_name, arguments, **settings) as parsed:
        return parsed.params.get(str(parameter.name))


def give(parameter: click.Parameter, value: str) -> list[str]:
    return [parameter.opts[0], value] if isinstance(parameter, click.Option) else [value]


@pytest.mark.slow
def test_empty_path_is_refused_on_every_command_line_and_in_config_files() -> None:
    assert {"data_dir", "restore_from", "source", "config", "ca"} <= {path.name for _, path in PATHS}
    for context, parameter in PATHS:
        with pytest.raises(click.UsageError, match="the path is empty"):
            parse(context, parameter, give(parameter, ""))
        with pytest.raises(click.UsageError, match="the path is empty"):
            parse(context, parameter, [], default_map={parameter.name: ""})


@pytest.mark.slow
def test_empty_variable_is_refused_unless_the_command_line_sets_its_option() -> None:
    Path("empty.toml").touch()
    for context, parameter in PATHS:
        if not isinstance(parameter.envvar, str):
            continue
        with patch.dict(os.environ, {parameter.envvar: ""}):
            if parameter.name != "config":
                existing = "." if getattr(parameter.type, "dir_okay", False) else "empty.toml"
                parse(context, parameter, give(parameter, existing))
            if context.info_name == "serve" and parameter.name not in ("data_dir", "restore_from"):
                result = CliRunner().invoke(main, ["serve", "--data-dir", "unused"])
                assert result.exit_code == 78
                assert f"{parameter.envvar} is empty" in result.stderr
                continue
            with pytest.raises(click.UsageError) as raised:
                parse(context, parameter, [])
            assert parameter.required or f"the path in {parameter.envvar} is empty" in raised.value.message


def test_dot_is_the_current_directory() -> None:
    directories = [pair for pair in PATHS if getattr(pair[1].type, "dir_okay", False)]
    assert len(directories) > 10
    for context, parameter in directories:
        assert Path(parse(context, parameter, give(parameter, "."))).resolve() == Path.cwd()


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [
        (["cert", ""], {}),
        (["sync", "config/", ""], {}),
        (["wal", "verify", ""], {}),
        (["local"], {"RAFTKV_DATA_DIR": ""}),
        (["get", "a"], {"RAFTKV_CONFIG": ""}),
    ],
)
def test_command_with_empty_path_does_nothing(arguments: list[str], variables: dict[str, str]) -> None:
    result = CliRunner().invoke(main, arguments, env=variables)
    assert result.exit_code == 2
    assert "is empty" in result.stderr
    assert not list(Path().iterdir())


async def test_empty_path_is_refused_in_python() -> None:
    with pytest.raises(FatalNodeError, match="the path is empty"):
        node_config("n1", "", **NODE)
    with pytest.raises(backup.BackupError, match="the path is empty"):
        backup.restore("absent", "", node_id="n1", cluster=NODE["cluster"])
    # For these two, it means the system's CAs, and no token.
    async with AsyncClient("http://127.0.0.1:1", ca="", token="") as client:
        with pytest.raises(ValueError, match="the path is empty"):
            client.view("a/", cache="")
