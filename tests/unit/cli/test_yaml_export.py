"""Tests that the lines which the YAML export writes itself are those that the library would write."""

from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, StoredSetting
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
    expected = "a/json: '{\"a\": 1}'\non: true\nport: 80\ntext: it's thé\n"
    assert yaml_export.settings_to_yaml(settings) == expected
