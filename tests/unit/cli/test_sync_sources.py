"""Tests for reading the files and directories that ``raftkv sync`` accepts, and for exporting YAML."""

from __future__ import annotations

import os
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_settings import BaseSettings

from raftkv import Item
from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, StoredSetting
from raftkv.cli.data.sync_sources import read_sync_source, settings_to_yaml
from raftkv.cli.output import CliError
from raftkv.settings import RaftkvSettingsSource


def create(directory: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return directory


def read(directory: Path, name: str, text: str) -> dict[bytes, bytes]:
    source = read_sync_source(create(directory, {name: text.encode()}) / name)
    return {key: setting.value for key, setting in source.items()}


class Database(BaseModel):
    host: str
    port: int


class Settings(BaseSettings):
    db: Database
    debug: bool
    python: str
    begins: date
    tags: list[str]
    limits: dict[str, int]


SOURCES = {
    "s.yaml": "db: {host: a, port: 1}\ndebug: true\npython: 3.10\nbegins: 2026-01-02\ntags: [no]\nlimits: {}",
    "s.toml": "debug = true\npython = 3.10\nbegins = 2026-01-02\ntags = ['no']\n"
    "[limits]\n[db]\nhost='a'\nport=1",
    "s.json": '{"db": {"host": "a", "port": 1}, "debug": true, "python": 3.10, "begins": "2026-01-02",'
    '"tags": ["no"], "limits": {}}',
}
FILES = {
    "db/host": b"a\n",
    "db/port": b"1",
    "debug": b"true\r\n",
    "python": b"\xef\xbb\xbf3.10\n",
    "begins": b"2026-01-02\n",
    "tags": b'[\n  "no"\n]\n',
    "limits": b"{}\n",
}


@pytest.mark.parametrize("name", [*SOURCES, "folder"])
def test_yaml_toml_json_and_directory_sources_load_same_settings(tmp_path: Path, name: str) -> None:
    source = (
        create(tmp_path, {name: SOURCES[name].encode()}) / name
        if name in SOURCES
        else create(tmp_path, FILES)
    )
    keys = {
        f"c/{key.decode()}": Item("", value, 1, 1, 1, content_type=content_type)
        for key, (value, content_type) in read_sync_source(source).items()
    }
    keys["c/"] = keys["c/db/"] = Item("", b"a message", 1, 1, 1)
    values: dict[str, Any] = RaftkvSettingsSource(Settings, keys, "c/")()
    assert Settings(**values).model_dump() == {
        "db": {"host": "a", "port": 1},
        "debug": True,
        "python": "3.10",
        "begins": date(2026, 1, 2),
        "tags": ["no"],
        "limits": {},
    }


def test_yaml_values_are_stored_verbatim_or_in_canonical_form(tmp_path: Path) -> None:
    verbatim = ["no", "on", "12:30", "01234", "1.10", "1e3", "2026-01-02 03:04:05", "2026-13-45", "=", "é"]
    normalized = {"0x10": "16", "1_000": "1000", ".inf": "inf", "True": "true", "''": "", "|\n  x\n": "x\n"}
    normalized["[1.5, null, 2026-01-02, {404: é}]"] = '[1.5,null,"2026-01-02",{"404":"é"}]'
    for written, stored in ({text: text for text in verbatim} | normalized).items():
        assert read(tmp_path, "s.yml", f"a: {written}") == {b"a": stored.encode()}


def test_yaml_anchors_are_merged_and_dot_prefixed_names_are_skipped(tmp_path: Path) -> None:
    text = ".a: &a {x: 1, y: 1}\n.b: &b {<<: *a, y: 2}\n404: {<<: *b, .z: 3}\nc/d: 4\nc/.e: 5"
    assert read(tmp_path, "s.yaml", text) == {b"404/x": b"1", b"404/y": b"2", b"c/d": b"4"}


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("s.yaml", "", "has no keys"),
        ("s.yaml", "# nothing\n.hidden: 1", "has no keys"),
        ("s.json", "{}", "has no keys"),
        ("s.toml", "", "has no keys"),
        ("s.json", "", "invalid"),
        ("s.toml", "a = ", "invalid"),
        ("s.yaml", "a: 1\nb: [1", "invalid: line 2: while parsing a flow sequence, expected"),
        ("s.yaml", "a: 1\n---\nb: 2", "single document"),
        ("s.yaml", "a: !unknown b", "constructor"),
        ("s.yaml", "a: !!bool maybe", "invalid"),
        ("s.yaml", "- a", "must be a mapping"),
        ("s.yaml", "a:b", "must be a mapping"),
        ("s.yaml", "a: 1\na: 2", "'a' occurs twice"),
        ("s.yaml", "a: {<<: {x: 1}, b: 1, b: 2}", "'b' occurs twice"),
        ("s.yaml", "1: a\n'1': b", "'1' occurs twice"),
        ("s.yaml", "a/b: 1\na: {b: 2}", "'a/b' occurs twice"),
        ("s.json", '{"a": [{"b": 1, "b": 2}]}', "'b' occurs twice"),
        ("s.yaml", "true: 1", "isn't text"),
        ("s.yaml", "a: [{null: 1}]", "isn't text"),
        ("s.yaml", "'': 1", "empty part"),
        ("s.yaml", "a/: 1", "empty part"),
        ("s.yaml", "types: {text/html: 1}", "has a slash"),
        ("s.yaml", "a: [.nan]", "can't be stored"),
        ("s.yaml", "a: !!set {b}", "can't be stored"),
        ("s.ini", "a = 1", "a source is a directory"),
    ],
)
def test_empty_invalid_or_ambiguous_file_is_rejected_with_reason(
    tmp_path: Path, name: str, text: str, reason: str
) -> None:
    with pytest.raises(CliError, match=reason):
        read(tmp_path, name, text)


def test_multiline_binary_and_space_padded_files_are_read_verbatim(tmp_path: Path) -> None:
    exact = {"a.pem": b"x\ny\n", "b": b"\xff\n", "c": b"\0\n", "d": b"", "e": b" x ", "f": b"x\n\n"}
    assert read_sync_source(create(tmp_path, exact)) == {
        name.encode(): StoredSetting(data) for name, data in exact.items()
    }


def test_dotfiles_are_skipped_and_symlinks_within_directory_are_followed(tmp_path: Path) -> None:
    directory = create(tmp_path / ".source", {".git/config": b"x", "a/.b": b"x", "..data/c": b"1"})
    with pytest.raises(CliError, match="has no keys"):
        read_sync_source(directory)
    (directory / "c").symlink_to("..data/c")
    (directory / ".out").symlink_to(tmp_path)
    (tmp_path / "link").symlink_to(directory)
    assert read_sync_source(tmp_path / "link") == {b"c": StoredSetting(b"1")}


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ("../source-2/secret", "out of the directory"),
        ("../source-2", "out of the directory"),
        ("missing", "No such file"),
        (".", "contains it"),
        (".pipe", "neither a file nor a directory"),
    ],
)
def test_escaping_dangling_cyclic_or_fifo_symlink_is_rejected(
    tmp_path: Path, target: str, reason: str
) -> None:
    create(tmp_path, {"source/a": b"1", "source-2/secret": b"x"})
    os.mkfifo(tmp_path / "source/.pipe")
    (tmp_path / "source/link").symlink_to(target)
    with pytest.raises(CliError, match=reason):
        read_sync_source(tmp_path / "source")


def test_unknown_yaml_version_raises_cli_error(tmp_path: Path) -> None:
    with pytest.raises(CliError, match="Nothing was changed"):
        read(tmp_path, "s.yaml", "%YAML 1.3\n---\na: 1")


@pytest.mark.parametrize("password", ["*hunter2", "!hunter2", "!hunter2!x", "!hunter2's"])
def test_yaml_error_does_not_leak_unquoted_password(tmp_path: Path, password: str) -> None:
    with pytest.raises(CliError, match=r"line 1: .* in quotes") as raised:
        read(tmp_path, "s.yaml", f"password: {password}")
    assert "hunter2" not in raised.value.message.removeprefix(str(tmp_path))


def test_redefined_yaml_anchor_uses_latest_value_without_warning(
    tmp_path: Path, recwarn: pytest.WarningsRecorder
) -> None:
    """The parser's warning would quote the file's contents."""
    assert read(tmp_path, "s.yaml", "a: &x one\nb: &x two\nc: *x")[b"c"] == b"two"
    assert not recwarn.list


def test_exported_yaml_reads_back_with_identical_keys_and_values(tmp_path: Path) -> None:
    texts = ["null", "~", "true", "0x10", "1_0", "<<", "=", "a: b", "# c", " a  b ", "a\n", "\r\n", "'", '"']
    texts += ["2026-01-02", "[1]", "{}", "*a", "- a", "---", "é😀", "\ufeff", "\u2028", "\\", "long " * 300]
    texts += [f"a{chr(code)}" for code in range(0xA1) if chr(code) != "/"]
    values = {text.encode(): text.encode() for text in texts}
    values |= {b"empty": b"", b"bytes": bytes(range(256)), b"bytes/below": b"\xff", b"again": b"\xff"}
    assert (
        read(
            tmp_path,
            "s.yaml",
            settings_to_yaml({name: StoredSetting(value) for name, value in values.items()}),
        )
        == values
    )

    # An edit in the dashboard keeps the type, whatever the new value is.
    edits = [*texts, "", " 1", "1\n", "[1, 2]", '{"a":1}', '"a"', "Infinity", "[NaN]"]
    edited = {
        b"%d" % number: StoredSetting(text.encode(), LITERAL_CONTENT_TYPE)
        for number, text in enumerate(edits)
    }
    assert (
        read_sync_source(create(tmp_path, {"s.yaml": settings_to_yaml(edited).encode()}) / "s.yaml") == edited
    )


@pytest.mark.parametrize("name", [b".a", b"a/.b", b"a//b", b"/a", b"a/", b"\xff"])
def test_yaml_export_rejects_name_that_sync_cannot_read(name: bytes) -> None:
    with pytest.raises(CliError, match="can't read the name"):
        settings_to_yaml({b"fine": StoredSetting(b"1"), name: StoredSetting(b"1")})
