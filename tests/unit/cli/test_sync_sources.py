"""Tests for reading the files and directories that ``raftkv sync`` accepts, and for exporting YAML."""

import os
import re
from datetime import date
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_settings import BaseSettings

from raftkv import Item
from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, StoredSetting
from raftkv.cli.data.sync_sources import yaml_export
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.cli.data.sync_sources.yaml_export import settings_to_yaml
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


def test_yaml_anchors_are_merged_and_top_level_dot_names_are_skipped(tmp_path: Path) -> None:
    text = ".a: &a {x: 1, y: 1}\n.b: &b {<<: *a, y: 2}\n404: {<<: *b}\nc/d: 4\n.e/f: {.g: 1_2}"
    assert read(tmp_path, "s.yaml", text) == {b"404/x": b"1", b"404/y": b"2", b"c/d": b"4"}


@pytest.mark.mostly_slow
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


@pytest.mark.parametrize(
    "written",
    ["2026_01", "4_2_0", "001_002", "1_0000", "1234_567", "1_", "-1_0", "1.2_3", "[1, {b: [2026_01]}]"],
)
def test_yaml_digits_with_underscores_are_rejected_without_quoting_them(tmp_path: Path, written: str) -> None:
    with pytest.raises(
        CliError, match=r"line 3: 'db/suffix' has digits with underscores.* in quotes"
    ) as raised:
        read(tmp_path, "s.yaml", f"a: 1\ndb:\n  suffix: {written}")
    assert written not in raised.value.message.removeprefix(str(tmp_path))


def test_grouped_numbers_and_quoted_digits_and_names_keep_their_meaning(tmp_path: Path) -> None:
    numbers = {"1_000_000": "1000000", "-12_345": "-12345", "1_000.25": "1000.25", "0.100_001": "0.100001"}
    others = {"0xFF_FF": "65535", "[1_000]": "[1000]", "'2026_01'": "2026_01", "v2026_01": "v2026_01"}
    for written, stored in (numbers | others).items():
        assert read(tmp_path, "s.yaml", f"2026_01: {written}") == {b"2026_01": stored.encode()}
    assert read(tmp_path, "s.toml", "a = 2026_01\nb = 1_0.5") == {b"a": b"202601", b"b": b"10.5"}


@pytest.mark.parametrize(
    ("name", "text", "line"),
    [
        ("s.yaml", "a: 1\ntypes:\n  .pdf: document", "line 3: "),
        ("s.yaml", ".a: &a\n  .pdf: document\ntypes: {<<: *a}", "line 2: "),
        ("s.yaml", "a: 1\ntypes/.pdf: document", "line 2: "),
        ("s.json", '{"types": {\n"a": ".pdf",\n".pdf": "document"}}', "line 3: "),
        ("s.toml", "[types]\n'.pdf' = 'document'", "line 2: "),
        ("s.json", '{".pdf": 1,\n"types": {".pdf": "document"}}', ""),
    ],
)
def test_nested_name_with_leading_dot_is_rejected(tmp_path: Path, name: str, text: str, line: str) -> None:
    with pytest.raises(CliError, match=f"invalid: {line}'types/.pdf' has a nested name .* JSON in quotes"):
        read(tmp_path, name, text)


def test_dot_names_are_kept_in_quoted_json_and_in_lists(tmp_path: Path) -> None:
    text = """a: '{".pdf": 1}'\nb: [{.pdf: 1}]\nc: {d.pdf: 1}"""
    assert read(tmp_path, "s.yaml", text) == {b"a": b'{".pdf": 1}', b"b": b'[{".pdf":1}]', b"c/d.pdf": b"1"}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("character", "\u00a0\ufeff\u200b\u200e\u2060\u3000\u00ad\u3164", ids=ascii)
@pytest.mark.parametrize("template", ["db:\n{0}{0}host: x", "db:\n  {0}host: x", "a: 1\nb: [{{{0}host: x}}]"])
def test_unquoted_yaml_name_that_begins_invisibly_is_rejected(
    tmp_path: Path, character: str, template: str
) -> None:
    with pytest.raises(CliError, match=rf"line 2: a name begins with .* U\+{ord(character):04X}.* in quotes"):
        read(tmp_path, "s.yaml", template.format(character))


def test_unquoted_yaml_name_that_ends_with_invisible_space_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CliError, match=r"line 1: a name ends with .* U\+00A0"):
        read(tmp_path, "s.yaml", "host\u00a0: x")


@pytest.mark.parametrize(
    "text",
    [
        "db:\n  host:\u00a0x",
        "tags:\n  -\u00a0x",
        "a: 1\nb:\u00a02\nc: 3",
        "db:\n\u00a0\u00a0a: 1\n  b: 2",
    ],
)
def test_no_break_space_in_place_of_yamls_own_space_is_named(tmp_path: Path, text: str) -> None:
    with pytest.raises(CliError, match=r"[Ll]ine 2 has a no-break space"):
        read(tmp_path, "s.yaml", text)


def test_no_break_space_after_colon_stays_in_text(tmp_path: Path) -> None:
    text = "a: b:\u00a0x\nc:\n  'b:\u00a0x'\nd: |-\n  b:\u00a0x"
    assert read(tmp_path, "s.yaml", text) == dict.fromkeys([b"a", b"c", b"d"], b"b:\xc2\xa0x")


def test_invisible_characters_stay_in_quoted_names_inside_names_and_in_values(tmp_path: Path) -> None:
    names = ["می\u200cخواهم", "👩\u200d💻", "❤\ufe0f", "a\u00a0b", "ന്\u200d"]
    text = "\ufeff" + "".join(f"{name}: \u00a0x\n" for name in names) + "'\u00a0a': \u00a0x"
    assert read(tmp_path, "s.yaml", text) == {name.encode(): b"\xc2\xa0x" for name in [*names, "\u00a0a"]}
    assert read(tmp_path, "s.json", '{"\u00a0a": 1}') == {b"\xc2\xa0a": b"1"}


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


@pytest.mark.slow
@pytest.mark.parametrize("ascii_only", [False, True])
def test_exported_yaml_reads_back_with_identical_keys_and_values(tmp_path: Path, ascii_only: bool) -> None:
    texts = ["null", "~", "true", "0x10", "1_0", "<<", "=", "a: b", "# c", " a  b ", "a\n", "\r\n", "'", '"']
    texts += ["2026-01-02", "[1]", "{}", "*a", "- a", "---", "é😀", "\ufeff", "\u2028", "\\", "long " * 300]
    texts += ["\u00a0a", "\u3164a", "a\u200b", "2026_01", "é " * 300]
    texts += [f"a{chr(code)}" for code in range(0xA1) if chr(code) != "/"]
    values = {text.encode(): text.encode() for text in texts}
    values |= {b"empty": b"", b"bytes": bytes(range(256)), b"bytes/below": b"\xff", b"again": b"\xff"}
    settings = {name: StoredSetting(value) for name, value in values.items()}
    exported = settings_to_yaml(settings, ascii_only=ascii_only)
    assert (read(tmp_path, "s.yaml", exported), exported.isascii()) == (values, ascii_only)

    # An edit in the dashboard keeps the type, whatever the new value is.
    edits = [
        *texts,
        "",
        " 1",
        "1\n",
        "[1, 2]",
        '{"a":1}',
        '"a"',
        "Infinity",
        "[NaN]",
        '{".a":1}',
        "[" * 101 + "]" * 101,
    ]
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


def test_export_tries_only_unusual_literals(monkeypatch: pytest.MonkeyPatch) -> None:
    ordinary = ["true", "false", "0", "-7", "8080", "9" * 15, "0.5", "-0.000001", "999999999.999999", "1.05"]
    unusual = [" true", "007", "-0", "1_000", "1e3", "1.50", "1.", "+1", "9" * 30, "1\n", "[1]"]
    settings = {
        b"%d" % number: StoredSetting(text.encode(), LITERAL_CONTENT_TYPE)
        for number, text in enumerate(ordinary + unusual)
    }
    tried = []
    survives = yaml_export._survives_yaml_round_trip

    def record(value: object, expected: StoredSetting) -> bool:
        tried.append(expected.value.decode())
        return survives(value, expected)

    monkeypatch.setattr(yaml_export, "_survives_yaml_round_trip", record)
    exported = settings_to_yaml(settings)
    assert set(tried) == set(unusual)
    monkeypatch.setattr(yaml_export, "_ORDINARY_LITERAL", re.compile("never"))
    assert settings_to_yaml(settings) == exported
