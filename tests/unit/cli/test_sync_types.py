"""Tests that a settings file loads into the same model values after ``raftkv sync`` and after an export."""

import json
import tomllib
from dataclasses import dataclass
from datetime import UTC, timedelta
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    Field,
    Json,
    JsonValue,
    RootModel,
    SecretStr,
    create_model,
)
from pydantic_settings import BaseSettings
from ruamel.yaml import YAML

from raftkv import Item
from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync import _plan_writes
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.cli.data.sync_sources.yaml_export import settings_to_yaml
from raftkv.cli.output import CliError
from raftkv.settings import RaftkvSettingsSource

Keys = dict[bytes, Item]


class Anything(BaseModel, extra="allow"):
    pass


class Remote(BaseModel):
    hosts: list[str]
    version: str = ""


@dataclass
class Local:
    path: str


def apply_sync(file: Any, old: Keys, *, prunes: bool = False, suffix: str = "yaml") -> Keys:
    """Return the keys after a sync of ``file``, which is text or a document."""
    with TemporaryDirectory() as directory:
        path = Path(directory, f"s.{suffix}")
        if isinstance(file, str):
            path.write_text(file, encoding="utf-8")
        else:
            yaml = YAML(typ="safe", pure=True)
            yaml.default_flow_style = False
            yaml.dump(file, path)
        wanted = {b"c/" + name: setting for name, setting in read_sync_source(path).items()}
    keys = dict(old)
    for write in _plan_writes(b"c/", wanted, old, prune=prunes):
        if write.new_value is None:
            del keys[write.key]
        else:
            keys[write.key] = Item(
                write.key.decode(), write.new_value, 1, 1, 1, content_type=write.content_type
            )
    return keys


def export_yaml(keys: Keys) -> str:
    return settings_to_yaml(
        {key[2:]: StoredSetting(item.value, item.content_type) for key, item in keys.items()}
    )


def load(model: Any, keys: Keys) -> Any:
    return model(**RaftkvSettingsSource(model, {item.key: item for item in keys.values()}, "c/")())


def dump_with_types(model: BaseModel) -> str:
    """Serialize the model so that 1, 1.0 and True compare as different."""
    return json.dumps(model.model_dump(), sort_keys=True, default=lambda value: f"{type(value)} {value}")


def merge_documents(old: Any, new: Any) -> Any:
    """Return the expected document after a sync without pruning; raise ``TypeError`` on a conflict."""
    has_children = [isinstance(value, dict) and bool(value) for value in (old, new)]
    if all(has_children):
        return old | {name: merge_documents(old.get(name, value), value) for name, value in new.items()}
    if any(has_children):
        raise TypeError
    return new


def draw_annotation(data: st.DataObject, value: Any) -> Any:
    """Draw a type that accepts the value."""
    exact: Any = type(value)
    if isinstance(value, dict):
        exact = draw_model(data, value)
    return data.draw(
        st.sampled_from([Any, exact, exact | str | None, Remote | exact, bytes | list[Any] | exact])
    )


def draw_model(data: st.DataObject, document: dict[str, Any]) -> Any:
    fields: Any = {name: (draw_annotation(data, value), ...) for name, value in document.items()}
    return create_model("Drawn", **fields)


NAMES = st.sampled_from("abc")
TEXTS = st.sampled_from(["false", "True", "null", "1", "[1]", "{}", '"a"', "2026-01-02"]) | st.text(
    "aé 1.:", max_size=4
)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(-1e30, 1e30) | TEXTS
LISTS = st.lists(SCALARS | st.dictionaries(NAMES, SCALARS), max_size=2)
TIMES = st.dates() | st.datetimes(timezones=st.sampled_from([None, UTC]))
LEAVES = SCALARS | LISTS | TIMES | st.floats() | st.binary(max_size=2)
FILES = st.dictionaries(
    NAMES, st.recursive(LEAVES, lambda inner: st.dictionaries(NAMES, inner), max_leaves=5), min_size=1
)


@pytest.mark.slow
@given(FILES, FILES, st.booleans(), st.data())
def test_sync_over_existing_keys_preserves_values_and_types_or_is_rejected(
    old: Any, new: Any, prunes: bool, data: st.DataObject
) -> None:
    before = apply_sync(old, {})
    try:
        expected = new if prunes else merge_documents(old, new)
    except TypeError:
        with pytest.raises(CliError, match="unreadable"):
            apply_sync(new, before)
        return
    keys = apply_sync(new, before, prunes=prunes)
    for model in (Anything, draw_model(data, expected)):
        assert dump_with_types(load(model, keys)) == dump_with_types(model(**expected))
    assert apply_sync(export_yaml(keys), {}) == keys
    assert "!literal" not in export_yaml(keys)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("kind", "written", "expected"),
    [
        (timedelta, "30", timedelta(seconds=30)),
        (Decimal | None, "1.000000000000000001", Decimal("1.000000000000000001")),
        (dict[str, Decimal], "{a: 1.000000000000000001}", {"a": Decimal("1.000000000000000001")}),
        (Decimal | float, "0.1", 0.1),
        (Literal[1, 2], "2", 2),
        (Literal["1", "2"], "2", "2"),
        (str | None, "3.10", "3.10"),
        (str | None, "", None),
        (str | None, "'null'", "null"),
        (list[int] | str, "'[1]'", "[1]"),
        (SecretStr, "0123", SecretStr("0123")),
        (Path, "2026-01-02", Path("2026-01-02")),
        (Json[list[int]], "[1]", [1]),
        (dict[str, str], "{a: false}", {"a": "false"}),
        (dict[str, int], """'{"a/b": 1}'""", {"a/b": 1}),
        (Remote | Local, "{hosts: [a], version: 1.10}", Remote(hosts=["a"], version="1.10")),
        (Remote | Local, "{path: 1}", Local("1")),
        (Local | dict[str, int], "{path: 1}", {"path": 1}),
        (RootModel[dict[str, str]], "{a: 1}", RootModel[dict[str, str]]({"a": "1"})),
        (Annotated[str, BeforeValidator(repr)], "false", "False"),
        (Annotated[list[str], BeforeValidator(lambda text: text.split())], "'1'", ["1"]),
        (Annotated[str, Field(validation_alias=AliasPath("a", "b", "c"))], "{b: {c: 1.10}}", "1.10"),
        (Any, "!literal edited", "edited"),
        (list[str], "[3.9, 3.10, 4, a]", ["3.9", "3.10", "4", "a"]),
        (list[str] | None, "[3.10]", ["3.10"]),
        (list[str | int], "[3.10, 4]", ["3.10", 4]),
        (list[str] | list[float], "[3.10]", [3.1]),
        (list[float], "[0.50, 1.25]", [0.5, 1.25]),
        (Any, "[3.10, {a: [1, 1e3]}]", [3.1, {"a": [1, 1000.0]}]),
        (str, "[3.10]", "[3.10]"),
        (list[Decimal], "[1.000000000000000001, 2]", [Decimal("1.000000000000000001"), Decimal(2)]),
        (frozenset[str], "[3.10]", frozenset({"3.10"})),
        (tuple[str, float], "[3.10, 3.10]", ("3.10", 3.1)),
        (tuple[list[str], ...], "[[3.10], [3.20]]", (["3.10"], ["3.20"])),
        (dict[str, list[str]], "{a: [3.10]}", {"a": ["3.10"]}),
        (RootModel[list[str]], "[3.10]", RootModel[list[str]](["3.10"])),
        (list[Remote], "[{hosts: [1.0], version: 1.20}]", [Remote(hosts=["1.0"], version="1.20")]),
        (list[Remote], "[{hosts: [], Version: a}]", [Remote(hosts=[])]),
        (list[Remote | Local], "[{path: 1.20}]", [Local("1.20")]),
        (Annotated[list[str], BeforeValidator(lambda items: [repr(*items)])], "[3.10]", ["3.1"]),
    ],
)
def test_synced_value_is_converted_to_declared_field_type(kind: Any, written: str, expected: Any) -> None:
    assert load(create_model("One", a=(kind, ...)), apply_sync(f"a: {written}", {})).a == expected


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("toml", "a = 12:30:00\nA = 2026-01-02T03:04:05Z\nb = -inf\nc = 1_0.5"),
        ("yaml", "a: 2026-1-2 3:04:05.1 -5\nA: 0x10\nb: 012\nc: +1e3\nd: [{z: 1, y: 2}]"),
    ],
)
def test_unusual_number_and_time_literals_survive_sync_and_export(suffix: str, text: str) -> None:
    parsed = tomllib.loads(text) if suffix == "toml" else YAML(typ="safe", pure=True).load(text)
    model = create_model("Cased", __base__=Anything, a=(Any, ...), A=(Any, ...))
    keys = apply_sync(text, {}, suffix=suffix)
    assert load(model, keys).model_dump() == parsed
    assert apply_sync(export_yaml(keys), {}) == keys


@pytest.mark.parametrize(
    ("suffix", "text", "stored"),
    [
        ("yaml", "a: [3.10, {tag: 1.20}, é]", '[3.10,{"tag":1.20},"é"]'),
        ("yaml", "a: [+1.50, .50, -.50, 1., 1e3, 1_000.10]", "[1.50,0.50,-0.50,1.0,1e3,1000.10]"),
        ("toml", "a = [3.10, {tag = +1.20}, 1_0.50, 1E3]", '[3.10,{"tag":1.20},10.50,1E3]'),
        ("json", '{"a": [3.10, [1.000000000000000001], null]}', "[3.10,[1.000000000000000001],null]"),
    ],
)
def test_numbers_in_lists_keep_their_digits_through_sync_and_export(
    suffix: str, text: str, stored: str
) -> None:
    keys = apply_sync(text, {}, suffix=suffix)
    assert keys[b"c/a"].value.decode() == stored
    assert apply_sync(export_yaml(keys), {}) == keys
    assert "!literal" not in export_yaml(keys)


@pytest.mark.parametrize(
    ("suffix", "text", "reason"),
    [
        ("toml", "a = 1\nb =\xa02", r"line 2, column 4\)\. It has a no-break space \(U\+00A0\) there"),
        ("toml", "\xa0a = 1", "no-break space"),
        ("toml", "a = \u201cb\u201d", "left double quotation mark"),
        ("json", '{"a":\u202f1}', "narrow no-break space"),
        ("json", '{"a": 1, // why\n"b": 2}', r"line 1 column 10 .*JSON has no comments"),
        ("json", '/* why */ {"a": 1}', "JSON has no comments"),
        ("json", '{"a": 1}\n# why', "JSON has no comments"),
        ("toml", 'a = "\xa0"\nb = é', r"column 5\)\. Nothing was changed"),
        ("json", '{"a": "//", "b": ', r"\)\. Nothing was changed"),
    ],
)
def test_syntax_error_names_its_cause_if_it_shows(suffix: str, text: str, reason: str) -> None:
    with pytest.raises(CliError, match=reason):
        apply_sync(text, {}, suffix=suffix)


def test_octal_number_that_would_load_as_decimal_is_rejected() -> None:
    header = "%YAML 1.1\n---\n"
    with pytest.raises(CliError, match="'log/mode' is an octal number"):
        apply_sync(header + "log: {mode: 0755}", {})
    keys = apply_sync(header + "{a: 07, b: [0755], c: '0755', d: 0x10}", {})
    assert load(Anything, keys).model_dump() == {"a": 7, "b": [0o755], "c": "0755", "d": 16}


@pytest.mark.parametrize(
    ("written", "reason"),
    [
        ("[1, 01067]", "a leading zero"),
        ("[{zip: 01067}]", "a leading zero"),
        ("[[01.02]]", "a leading zero"),
        ("[+491701234567]", r"a leading \+"),
        ("0x" + "a" * 17, "hexadecimal"),
        (f"[0x{'0' * 40}]", "hexadecimal"),
    ],
)
def test_yaml_digits_whose_spelling_would_be_lost_are_rejected(written: str, reason: str) -> None:
    with pytest.raises(CliError, match=f"line 2: 'b' has .*{reason}.* in quotes"):
        apply_sync(f"a: 1\nb: {written}", {})


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("01067", b"01067"),
        ("{zip: +491701234567}", b"+491701234567"),
        ("['01067', {01067: 0}]", b'["01067",{"01067":0}]'),
        ("[0, 0.5, -0.05, +1, 0x0F, 0o17]", b"[0,0.5,-0.05,1,15,15]"),
        ("0xFFFF_FFFF_FFFF_FFFF", b"18446744073709551615"),
    ],
)
def test_yaml_digits_that_keep_their_meaning_are_accepted(written: str, stored: bytes) -> None:
    assert [item.value for item in apply_sync(f"a: {written}", {}).values()] == [stored]


def test_synced_key_cannot_set_pydantic_env_file_option(tmp_path: Path) -> None:
    class Open(BaseSettings, extra="allow"):
        pass

    (tmp_path / "env").write_text("secret=1")
    assert load(Open, apply_sync({"_env_file": str(tmp_path / "env"), "a": 1}, {})).model_dump() == {"a": 1}


def put_flag(value: bytes, content_type: str | None = None) -> Keys:
    return {b"c/a/flag": Item("c/a/flag", value, 1, 1, 1, content_type=content_type)}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (dict[str, Any], b"false", False),
        (dict[str, Any], b"true", True),
        (dict[str, Any], b"False", False),
        (dict[str, Any], b"false\n", False),
        (dict[str, Any], b"falsehood", "falsehood"),
        (dict[str, Any], b"007", "007"),
        (dict, b"false", False),
        (Any, b"false", False),
        (Anything, b"false", False),
        (dict[str, object], b"false", False),
        (dict[str, JsonValue], b"false", False),
        (dict[str, str | bool | None], b"false", False),
        (dict[str, Literal[False] | str], b"false", False),
        (dict[str, Literal[False] | str], b"true", "true"),
        (dict[str, bool], b"false", False),
        (dict[str, str], b"False", "False"),
        (dict[str, str | int], b"false", "false"),
        (dict[str, bytes], b"false", b"false"),
        (dict[str, Json[Any]], b"false", False),
        (dict[str, str] | Local, b"false", "false"),
    ],
)
@pytest.mark.parametrize("content_type", [None, "text/plain"])
def test_untyped_true_or_false_is_boolean_where_type_allows_one(
    kind: Any, value: bytes, expected: object, content_type: str | None
) -> None:
    flags = load(create_model("One", a=(kind, ...)), put_flag(value, content_type)).a
    assert repr(dict(flags)["flag"]) == repr(expected)


@pytest.mark.parametrize("value", [b"false", b"False", b"false\n"])
def test_untyped_boolean_stays_boolean_after_export_and_sync(value: bytes) -> None:
    keys = apply_sync(export_yaml(put_flag(value)), {})
    assert load(Anything, keys).a["flag"] is False
    assert load(create_model("One", a=(dict[str, str], ...)), keys).a == {"flag": value.decode()}


@pytest.mark.parametrize("text", ["false", "TRUE", " false\n"])
@pytest.mark.parametrize("old_type", [None, "text/plain"])
def test_sync_marks_quoted_boolean_as_text_even_if_value_is_unchanged(
    text: str, old_type: str | None
) -> None:
    keys = apply_sync({"a": {"flag": text}}, put_flag(text.encode(), old_type))
    assert load(Anything, keys).a == {"flag": text}
    assert apply_sync(export_yaml(keys), {}) == keys
