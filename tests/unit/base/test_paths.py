"""Tests that a path means the same in options, variables, config files and Python, or is refused."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pytest

from raftkv import AsyncClient, backup, node_config
from raftkv.backup.locations import parse_location
from raftkv.backup.source import may_be_continuous_backup
from raftkv.base.paths import expand_path
from raftkv.cli import main
from raftkv.client.http.tls import TlsSettings
from raftkv.client.recipes.view_cache import ViewCacheFile
from raftkv.errors import FatalNodeError
from tests.support.cli.contexts import ALL_CONTEXTS

NODE: dict[str, Any] = {"listen": "127.0.0.1:1", "peer_listen": "127.0.0.1:2", "cluster": "n1=127.0.0.1:2"}
MISTAKES = {
    '"kv"': "quotes",
    "'/var/kv'": "quotes",
    "\u201ckv\u201d": "quotes",
    "kv\r": "carriage return",
    "kv\r/n1": "carriage return",
    "kv ": "a space",
    "$HOME/kv": "a variable",
    "${STATE}": "a variable",
    "~no-such-user/kv": "home directory",
}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("home", "cwd"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "cwd")
    return tmp_path / "home"


def parse_serve(*arguments: str) -> dict[str, Any]:
    root = click.Context(main, info_name="raftkv")
    serve = main.get_command(root, "serve")
    assert serve is not None
    return serve.make_context("serve", list(arguments), parent=root).params


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("text", "why"), MISTAKES.items())
def test_mistaken_path_is_refused_unless_it_exists(text: str, why: str) -> None:
    with pytest.raises(click.BadParameter, match=why):
        parse_serve("--data-dir", text)
    with pytest.raises(FatalNodeError, match=why):
        node_config("n1", text, **NODE)
    with pytest.raises(backup.BackupError, match=why):
        backup.restore("absent", text, node_id="n1", cluster=NODE["cluster"])
    assert not list(Path().iterdir())
    Path(text).mkdir(parents=True)
    assert parse_serve("--data-dir", text)["data_dir"] == Path(text)
    assert node_config("n1", text, **NODE).data_dir == Path(text)


@pytest.mark.parametrize("text", [".", "-", "a b", "bob's", "'90s", "a/~/b", "kv~", "~draft.json", "a/$b"])
def test_unusual_path_stays_as_it_is(text: str) -> None:
    assert expand_path(text) == text


def test_data_directory_is_in_home_wherever_it_is_set(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "node.toml").write_text('[serve]\ndata_dir = "~/kv"\n')
    assert parse_serve("--config=~/node.toml")["data_dir"] == home / "kv"
    assert parse_serve("--data-dir=~/kv")["data_dir"] == home / "kv"
    monkeypatch.setenv("RAFTKV_DATA_DIR", "~/kv")
    assert parse_serve()["data_dir"] == home / "kv"
    config = node_config("n1", "~/kv", **NODE, audit_log="~/audit")
    assert (config.data_dir, config.audit_log) == (home / "kv", home / "audit")
    assert replace(config, data_dir=Path("~/other")).data_dir == home / "other"


def test_data_under_literal_tilde_is_not_abandoned(home: Path) -> None:
    literal = Path.cwd() / "~/kv"
    literal.mkdir(parents=True)
    both = re.escape(f"means {home / 'kv'}, but {literal} exists")
    with pytest.raises(click.BadParameter, match=both):
        parse_serve("--data-dir=~/kv")
    with pytest.raises(FatalNodeError, match=both):
        node_config("n1", "~/kv", **NODE)
    for text in ("./~/kv", str(literal)):
        assert node_config("n1", parse_serve("--data-dir", text)["data_dir"], **NODE).data_dir == literal
        assert node_config("n1", text, **NODE).data_dir == literal


def test_every_path_parameter_expands_the_tilde(home: Path) -> None:
    (home / "file").touch()
    parameters = [(context, parameter) for context in ALL_CONTEXTS for parameter in context.command.params]
    paths = [pair for pair in parameters if isinstance(pair[1].type, click.Path | click.File)]
    assert len(paths) > 100
    for context, parameter in paths:
        name = "file" if getattr(parameter.type, "file_okay", True) else ""
        result = parameter.type.convert(f"~/{name}", parameter, context)
        if isinstance(parameter.type, click.File):
            result.close()
            result = result.name
        assert Path(result) == home / name, (context.command_path, parameter.name)


def test_client_and_backups_expand_the_tilde(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_CA", "~/ca")
    expected = tuple(str(home / name) for name in ("ca", "cert", "key"))
    assert TlsSettings.from_args_or_env(cert="~/cert", key=Path("~/key")) == expected
    assert ViewCacheFile("~/cache", "a/")._path == parse_location("~/cache") == home / "cache"
    assert may_be_continuous_backup("~")


async def test_token_file_is_read_from_home(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "token").write_text("short")
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", "~/token")
    for token in (None, Path("~/token")):
        with pytest.raises(Exception, match=re.escape(f"the token in {home / 'token'} must have")):
            await AsyncClient("http://127.0.0.1:1", token=token).get("a")
