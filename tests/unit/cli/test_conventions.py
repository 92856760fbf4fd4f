"""All commands take prefixes, moments, sizes and durations in the same way, and older spellings work."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import click
import pytest

from tests.support.api.node import RestNode
from tests.support.cli.contexts import ALL
from tests.support.cli.run_commands import run

COMMANDS = {each.command_path.removeprefix("raftkv "): each for each in ALL}


def parsed(name: str, line: str) -> dict[str, Any]:
    """The parameters that a command would get."""
    context = COMMANDS[name]
    with context.command.make_context(name, shlex.split(line), parent=context.parent) as made:
        return made.params


OTHERS = {
    "delete": "",
    "list": "",
    "watch": "",
    "du": "",
    "history": "--deleted",
    "diff": "--from 5s",
    "rollback": "--to 5s",
}


@pytest.mark.parametrize("name", OTHERS)
def test_each_spelling_of_a_prefix(name: str) -> None:
    for line, prefix in {
        "--prefix a/": b"a/",
        "--prefix=a/": b"a/",
        "a/ --prefix": b"a/",
        "a/ --prefix --output json": b"a/",
        "--prefix --output json a/": b"a/",
        "--prefix -a": b"-a",
        "--prefix=--a": b"--a",
        "--prefix -- --prefix": b"--prefix",
    }.items():
        found = parsed(name, f"{OTHERS[name]} {line}")
        assert (found["prefix"], found.get("key")) == (prefix, None), line


@pytest.mark.parametrize("name", ["list", "watch", "du"])
def test_the_argument_is_a_prefix_where_it_cannot_be_a_key(name: str) -> None:
    assert (parsed(name, "a/")["prefix"], parsed(name, "")["prefix"]) == (b"a/", b"")


@pytest.mark.parametrize("name", OTHERS)
def test_an_unclear_prefix_is_refused(name: str) -> None:
    for line in ("", "--output json", "a b", "'' b", "a --prefix b", "-- ''", "--dry-run"):
        with pytest.raises(click.UsageError):
            parsed(name, f"{OTHERS[name]} --prefix {line}")


@pytest.mark.parametrize("line", ["--prefix ''", "--prefix=", "'' --prefix", "''", ""])
def test_nothing_deletes_all_keys(node: RestNode, line: str) -> None:
    assert run(node, "delete", *shlex.split(line)).exit_code == 2


def test_the_value_of_another_option_is_no_prefix() -> None:
    assert parsed("delete", "a --idempotency-key --prefix")["prefix"] is None


@pytest.mark.parametrize("value", ["true", "a/", ""])
def test_settings_choose_no_keys(value: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text(f'prefix = "{value}"\nend = "z"\n')
    monkeypatch.setenv("RAFTKV_PREFIX", value)
    monkeypatch.setenv("RAFTKV_END", "z")
    found = parsed("delete", f"a --config {file}")
    assert (found["key"], found["prefix"], found["end"]) == (b"a", None, None)
    assert parsed("export", f"--config {file}")["prefix"] == value.encode()
    with pytest.raises(click.UsageError, match="either KEY or --prefix"):
        parsed("rollback", f"--to 5s --config {file}")
