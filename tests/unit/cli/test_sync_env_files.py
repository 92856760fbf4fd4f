"""Tests for .env files as sources of ``raftkv sync``."""

from pathlib import Path

import pytest

from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.cli.output import CliError

SAMPLE = """\
# The shop's settings

export DB_HOST=db1.internal  # a comment
db_port = 05432
DEBUG=false
TAGS=["a", "b"]
EMPTY=
ALSO_EMPTY= # a comment
COLOR=#fff
URL="postgres://${DB_HOST}/$HOME?a=b"
PRICE='5 € # each'
FOLDER=C:\\new
ESCAPED="a\\nb"
PEM="one
two"
mail/from=shop
.hidden=1
"""
VALUES = {
    "DB_HOST": "db1.internal",
    "db_port": "05432",
    "DEBUG": "false",
    "TAGS": '["a", "b"]',
    "EMPTY": "",
    "ALSO_EMPTY": "",
    "COLOR": "#fff",
    "URL": "postgres://${DB_HOST}/$HOME?a=b",
    "PRICE": "5 € # each",
    "FOLDER": "C:\\new",
    "ESCAPED": "a\nb",
    "PEM": "one\ntwo",
    "mail/from": "shop",
}


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_names_stay_as_written_and_values_are_untyped_and_unexpanded(
    tmp_path: Path, encoding: str, newline: str
) -> None:
    (tmp_path / ".env").write_text(SAMPLE, encoding=encoding, newline=newline)
    assert read_sync_source(tmp_path / ".env") == {
        name.encode(): StoredSetting(value.encode()) for name, value in VALUES.items()
    }


@pytest.mark.parametrize(
    ("name", "text"),
    [("shop.env", "A=b"), (".env.production", "A=b"), ("SHOP.ENV", "A=b"), (".env.yaml", "A: b")],
)
def test_format_is_chosen_by_file_name(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text, encoding="utf-8")
    assert read_sync_source(tmp_path / name) == {b"A": StoredSetting(b"b")}


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("B: hunter2", "line 4 isn't NAME=VALUE"),
        ('B="hunter2', "line 4 isn't NAME=VALUE"),
        ('B="hunter2" more', "line 4 isn't NAME=VALUE"),
        ("=hunter2", "line 4 isn't NAME=VALUE"),
        ("hunter2", "line 4 has no =. For an empty value, write NAME="),
        ("export hunter2", "line 4 has no ="),
        ("export A=hunter2", "line 4: 'A' is also in line 1"),
        ("\ufeffB=hunter2", "line 4: a name begins with the invisible character U+FEFF"),
        ("b/.c=hunter2", "line 4: a part of the name"),
        ("b//c=hunter2", "line 4: a part of the name"),
    ],
)
def test_bad_line_is_rejected_by_its_number_without_its_text(tmp_path: Path, line: str, reason: str) -> None:
    (tmp_path / ".env").write_text(f"A=1\n\n \n{line}\nC=3\n", encoding="utf-8")
    with pytest.raises(CliError) as raised:
        read_sync_source(tmp_path / ".env")
    message = raised.value.message.removeprefix(str(tmp_path))
    assert reason in message
    assert "hunter2" not in message


def test_file_in_legacy_code_page_is_rejected(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("A=é", encoding="cp1252")
    with pytest.raises(CliError, match="Save it as UTF-8"):
        read_sync_source(tmp_path / ".env")
