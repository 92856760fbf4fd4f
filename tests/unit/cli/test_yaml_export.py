"""Tests that all readers get the YAML export's text, and that its own lines are those of the library."""

import json
import random
from itertools import product
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, TEXT_CONTENT_TYPE, StoredSetting
from raftkv.cli.data.sync_sources import yaml_export
from tests.support.scale import examples

SYMBOLS = "-?:,[]{}#&*!|>'\"%@`~=<.\\ a1é"
WORDS = ["---", "...", "null", "true", "No", "0x1", "1e3", "1.5", "<<", ".inf", "2026-01-02", "x" * 50]
TEXTS = st.lists(st.sampled_from([*SYMBOLS, *WORDS]) | st.characters(codec="utf-8"), max_size=4).map("".join)
LITERALS = st.from_regex(yaml_export._ORDINARY_LITERAL, fullmatch=True) | TEXTS
VALUES = (
    TEXTS
    | st.binary(max_size=2)
    | LITERALS.map(
        lambda text: yaml_export._to_yaml_value(StoredSetting(text.encode(), LITERAL_CONTENT_TYPE))
    )
)


def check(document: dict[str, Any], *, ascii_only: bool) -> None:
    expected = yaml_export._dump_yaml(document, yaml_export._make_yaml_writer(ascii_only=ascii_only))
    assert yaml_export._dump_entries(document, ascii_only=ascii_only) == expected


@pytest.mark.slow
@given(document=st.dictionaries(TEXTS, VALUES, min_size=1, max_size=5), ascii_only=st.booleans())
@examples(300)
def test_any_document_is_written_as_by_the_library(document: dict[str, Any], *, ascii_only: bool) -> None:
    check(document, ascii_only=ascii_only)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("length", [1, 2, pytest.param(3, marks=pytest.mark.deep)])
def test_all_short_texts_are_written_as_by_the_library(length: int) -> None:
    texts = [*WORDS, *map("".join, product(SYMBOLS, repeat=length)), *("n" * n for n in range(95, 130))]
    check({text: text for text in texts}, ascii_only=False)


def test_ordinary_settings_need_no_library_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(yaml_export, "_dump_yaml", None)
    settings = {
        b"a/json": StoredSetting(b'{"a": 1}'),
        b"on": StoredSetting(b"true"),
        b"port": StoredSetting(b"80", LITERAL_CONTENT_TYPE),
        b"text": StoredSetting("it's thé".encode()),
    }
    expected = "a/json: '{\"a\": 1}'\n'on': true\nport: 80\ntext: it's thé\n"
    assert yaml_export.settings_to_yaml(settings) == expected


LOOK_ALIKES = [
    *("y", "N", "NO", "yes", "On", "off", "22:30", "-1:2:3.5", "0755", "0o7", "0b1", "1_0", "=", "~", ".5e3"),
    *("2026-1-2 3:04:05", ".NaN", "\x85", "\u2028", "\ufeff", "\t", "\n", "\U0001f600"),
]


def generate_texts(seed: int, count: int) -> list[str]:
    rng = random.Random(seed)
    alphabets = [[*SYMBOLS, *WORDS, *LOOK_ALIKES], list("0159:._+-eExob")]
    return ["".join(rng.choices(rng.choice(alphabets), k=rng.randint(1, 5))) for _ in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("ascii_only", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(1, 10))])
def test_readers_of_both_versions_get_the_same_text(seed: int, *, ascii_only: bool) -> None:
    expected: dict[str, Any] = {}
    for number, text in enumerate([*WORDS, *LOOK_ALIKES, *generate_texts(seed, 300)]):
        expected["name" if text.startswith(".") else text] = ""
        expected[f"text{number}"] = text
        expected[f"list{number}"] = [text, {text: text}]
    settings = {
        name.encode(): StoredSetting(value.encode(), TEXT_CONTENT_TYPE)
        if isinstance(value, str)
        else StoredSetting(
            json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(), LITERAL_CONTENT_TYPE
        )
        for name, value in expected.items()
    }
    exported = yaml_export.settings_to_yaml(settings, ascii_only=ascii_only)
    assert yaml.safe_load(exported) == expected
    for version in ("1.1", "1.2"):
        assert YAML(typ="safe", pure=True).load(f"%YAML {version}\n---\n{exported}") == expected


def test_text_is_quoted_only_if_a_reader_needs_it() -> None:
    quoted, plain = ["NO", "22:30", "n", ".5e3"], ["NOR", "22:60", "10.0.0.1", "db:5432"]
    exported = yaml_export.settings_to_yaml(
        {b"a%d" % number: StoredSetting(text.encode()) for number, text in enumerate(quoted + plain)}
    )
    assert [line[4:] for line in exported.splitlines()] == [*map(repr, quoted), *plain]
