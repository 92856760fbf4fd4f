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
    "URL": "postgres://db1.internal/$HOME?a=b",
    "PRICE": "5 € # each",
    "FOLDER": "C:\\new",
    "ESCAPED": "a\nb",
    "PEM": "one\ntwo",
    "mail/from": "shop",
}


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_names_stay_as_written_and_values_are_untyped(tmp_path: Path, encoding: str, newline: str) -> None:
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


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("B: hunter2", "line 4 isn't NAME=VALUE: it has a colon after the name. Write ="),
        ("export B:hunter2", "it has a colon after the name"),
        ("B:", "it has a colon after the name"),
        ("https://hunter2", "line 4 has no ="),
        ("B=${hunter2}", "line 4 has a ${NAME} that no earlier line defines"),
        ('B="hunter2${C}"', "no earlier line defines"),
        ("B=hunter2${B}", "no earlier line defines"),
        ("B=hunter2${PATH}", "no earlier line defines"),
        *(
            (f"B=hunter2${{{inner}}}", "line 4 has a ${...} that can't be expanded")
            for inner in ("", "A-x", "A:?x", "A:+x", "A:=x", "A:1", "#A", " A", "X:-${A}", "A-x:-y")
        ),
        (r"B=hunter2\${A}", "line 4 has a backslash before ${"),
        (r'B="hunter2\${A}"', "line 4 has a backslash before ${"),
        (r'B="hunter2\\\${A}"', "line 4 has a backslash before ${"),
        ("B=hunter2$${A}", "line 4 has $${"),
        ("B=$A/hunter2", "line 4 has $NAME with the name of an earlier line"),
        ('B="${X:-$A}hunter2"', "line 4 has $NAME"),
        *((f'B="hunter2\\{letter}"', "line 4 has a single backslash in double quotes") for letter in "abfv"),
        (r'export B = "C:\new\hunter2"', "line 4 has a single backslash"),
        (r'B="d:\Users\hunter2"', "line 4 has a single backslash"),
        *(
            (f'B="{path}\\hunter2"', "line 4 has a single backslash")
            for path in (r".\temp", r"\\host\reports", r"%HOME%\t1", r"${A}\réunion", r"a\\\temp", r"..\bin")
        ),
        (r"B='\\hunter2\share'", "line 4 has two backslashes in single quotes"),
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


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("${A}/${A}", "one/one"),
        ('"${A}\n${db.host}${.hidden}"', "one\ndbh"),
        ("${A:-x} ${EMPTY:-y} ${UNSET:-z:-/a b} ${UNSET:-}|${EMPTY}", "one y z:-/a b |"),
        ("${TEMPLATE}", "${A} $A"),
        (r'"C:\\bin\\${A}"', r"C:\bin\one"),
        ("${A} # not ${UNSET} or $A", "one"),
        (r'"${A}" # not \b or $A', "one"),
        (r"'${A} $A $${A} \${A} ${#}'", r"${A} $A $${A} \${A} ${#}"),
        ("$2b$12$Abc$$d$", "$2b$12$Abc$$d$"),
        ("x$LATER}y${z#", "x$LATER}y${z#"),
        (r"C:\bin\\a\$x", r"C:\bin\\a\$x"),
        (r"'C:\bin\'s'", r"C:\bin's"),
        (r'"\d+\$ \"a\"\t Q:\n"', '\\d+\\$ "a"\t Q:\n'),
        (r'"\t"', "\t"),
        ('"a\tb"', "a\tb"),
        (r'"-----BEGIN-----\nMII\r\n9a\n"', "-----BEGIN-----\nMII\r\n9a\n"),
        (r'".\\temp\\reports\t${A}"', ".\\temp\\reports\tone"),
        (r"'.\temp\reports'", r".\temp\reports"),
        (r".\temp\reports", r".\temp\reports"),
        ('it\'s "a\\b"', 'it\'s "a\\b"'),
    ],
)
def test_references_are_expanded_and_other_text_stays(tmp_path: Path, written: str, value: str) -> None:
    text = f"A=one\nEMPTY=\ndb.host=db\n.hidden=h\nTEMPLATE='${{A}} $A'\nLog:Level=x\nB={written}\nLATER=1\n"
    (tmp_path / ".env").write_text(text, encoding="utf-8")
    assert read_sync_source(tmp_path / ".env")[b"B"].value.decode() == value


@pytest.mark.parametrize(
    "text",
    ["SECRET=${SECRET:-changeme}", 'URL="db://${SECRET:-}@db"', "A=${SECRET:-x}\nSECRET=y", "A=${SECRET}"],
)
def test_reference_to_variable_of_the_environment_is_refused_without_its_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("SECRET", "hunter2")
    (tmp_path / ".env").write_text(text, encoding="utf-8")
    with pytest.raises(CliError, match=r"line 1 refers to SECRET.* set in the environment") as raised:
        read_sync_source(tmp_path / ".env")
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize(
    ("variable", "text", "value"),
    [
        ("same", "A=${SECRET:-same}", "same"),
        ("", "A=${SECRET:-default}", "default"),
        ("hunter2", "SECRET=file\nA=${SECRET:-default}", "file"),
        ("hunter2", "SECRET=\nA=${SECRET:-default}", "default"),
        ("hunter2", "A='${SECRET:-default}'", "${SECRET:-default}"),
    ],
)
def test_variable_of_the_environment_is_no_obstacle_if_a_shell_reads_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, text: str, value: str
) -> None:
    monkeypatch.setenv("SECRET", variable)
    (tmp_path / ".env").write_text(text, encoding="utf-8")
    assert read_sync_source(tmp_path / ".env")[b"A"].value.decode() == value


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("lines", "copies"), [(40, 2), (2, 100_000)])
def test_size_limit_counts_expanded_text(tmp_path: Path, lines: int, copies: int) -> None:
    text = "".join(f"A{n + 1}={f'${{A{n}}}' * copies}\n" for n in range(lines))
    (tmp_path / ".env").write_text(f"A0=x\n{text}", encoding="utf-8")
    with pytest.raises(CliError, match=r"more than 64\.0 MiB"):
        read_sync_source(tmp_path / ".env")


def test_file_in_legacy_code_page_is_rejected(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("A=é", encoding="cp1252")
    with pytest.raises(CliError, match="Save it as UTF-8"):
        read_sync_source(tmp_path / ".env")
