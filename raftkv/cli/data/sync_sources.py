"""The sources of ``raftkv sync``: a folder, or a file in YAML, TOML or JSON. See docs/guide/sync.md.

A source becomes values by name, such as ``db/port``, in the form that ``raftkv.settings`` reads. Whatever is
unclear is an error, and is never skipped: ``--prune`` would delete the keys that were left out.
"""

from __future__ import annotations

import json
import math
import os
import re
import tomllib
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time
from io import StringIO
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, ScalarNode
from ruamel.yaml.representer import SafeRepresenter

from raftkv.base.setting_types import BYTES_TYPE, LITERAL_TYPE, TEXT_TYPE, StoredSetting
from raftkv.base.text_files import decode_text
from raftkv.cli.output import CliError, escape_bytes
from raftkv.client.encoding import decode_key, encode_value

_DECIMAL = re.compile(r"[-+]?[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?")
_ALIAS_OR_TAG = re.compile(r"""(alias|tag|tag handle) ['"].*""")
_ONE_LINE = re.compile(r"\ufeff?([^\0\r\n\udc80-\udcff]*)(\r?\n)?")


def read_source(path: Path) -> dict[bytes, StoredSetting]:
    """Return the values of a source by name. Raises ``CliError`` if it is missing, invalid or empty."""
    try:
        root = path.resolve(strict=True)
        values = _build_unique_dict(
            _read_directory(root, b"", (root,)) if root.is_dir() else _flatten_settings(_parse_file(path))
        )
    except OSError as error:
        raise CliError(f"{error.filename or path}: {error.strerror}. Nothing was changed") from error
    except (ValueError, TypeError, LookupError, RuntimeError, YAMLError) as error:
        raise CliError(f"{path} is invalid: {' '.join(str(error).split())}. Nothing was changed") from error
    if not values:
        raise CliError(f"{path} has no keys. Nothing was changed. To delete all keys, use raftkv delete")
    return values


def to_yaml(values: Mapping[bytes, StoredSetting]) -> str:
    """Return a source with exactly these values by name. Raises ``CliError`` if it can't have a name."""
    for name in values:
        if is_hidden(name) or not all(name.split(b"/")) or isinstance(_decode_if_utf8(name), bytes):
            raise CliError(
                f"raftkv sync can't read the name {escape_bytes(name)}: it must be UTF-8, and no part may be "
                "empty or begin with a dot. Nothing was exported. --format jsonl can have any key"
            )
    return _dump_yaml({name.decode(): _to_yaml_value(values[name]) for name in sorted(values)})


def is_hidden(name: bytes) -> bool:
    """Return whether a part of the name begins with a dot."""
    return b"/." in b"/" + name


def _build_unique_dict(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return the pairs as a dict. Raises ``ValueError`` if a name occurs twice."""
    listed = list(pairs)
    for name, count in Counter(name for name, _ in listed).items():
        if count > 1:
            raise ValueError(f"{os.fsdecode(name)!r} occurs twice")
    return dict(listed)


# -- folders -------------------------------------------------------------------------------------------------


def _read_directory(
    folder: Path, above: bytes, visiting: tuple[Path, ...]
) -> Iterator[tuple[bytes, StoredSetting]]:
    """Yield a folder's names and values. ``visiting`` has the real folders from the source down to it."""
    for path in sorted(folder.iterdir()):
        name = above + os.fsencode(path.name)
        if is_hidden(name):
            continue
        target = path.resolve(strict=True)
        if not target.is_relative_to(visiting[0]):
            raise ValueError(f"{escape_bytes(name)} is a link out of the folder")
        if target in visiting:
            raise ValueError(f"{escape_bytes(name)} is a link to a folder that contains it")
        if target.is_dir():
            yield from _read_directory(target, name + b"/", (*visiting, target))
        elif target.is_file():
            yield name, StoredSetting(_normalize_file_value(target.read_bytes()))
        else:
            raise ValueError(f"{escape_bytes(name)} is neither a file nor a folder")


def _normalize_file_value(data: bytes) -> bytes:
    """Return a single line of text without what editors add to it, and anything else as it is."""
    line = _ONE_LINE.fullmatch(decode_key(data))
    return data if line is None else line[1].encode()


# -- documents -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _NumberLiteral:
    """A number with its spelling, so that the version 3.10 doesn't become 3.1."""

    written: str
    value: float

    def __str__(self) -> str:
        return self.written if _DECIMAL.fullmatch(self.written) else str(self.value)


class _VerbatimScalar(str):
    """A date, or a value with the tag ``!literal``. It is stored as it is written."""

    __slots__ = ()


def _parse_float(written: str) -> _NumberLiteral:
    return _NumberLiteral(written, float(written))


def _parse_file(path: Path) -> Any:
    suffix = path.suffix.lower()
    if suffix not in (".yaml", ".yml", ".toml", ".json"):
        raise ValueError("a source is a folder, or a file that ends with .yaml, .yml, .toml or .json")
    text = decode_text(path.read_bytes())
    if suffix == ".toml":
        return tomllib.loads(text, parse_float=_parse_float)
    if suffix == ".json":
        return json.loads(text, parse_float=_parse_float, object_pairs_hook=_build_unique_dict)
    return _load_yaml(text)


def _load_yaml(text: str) -> Any:
    # Only the parser that is written in Python follows YAML 1.2, in which "no" and "12:30" are text.
    yaml = YAML(typ="safe", pure=True)
    yaml.Constructor = _YamlConstructor
    try:
        # The parser's warnings and errors quote the file, which may have secrets.
        with warnings.catch_warnings(action="ignore"):
            document = yaml.load(text)
    except MarkedYAMLError as error:
        reason = ", ".join(filter(None, (error.context, error.problem)))
        reason = _ALIAS_OR_TAG.sub(r"\1. Put text that begins with * or ! in quotes", reason)
        raise ValueError(f"line {error.problem_mark.line + 1}: {reason}") from error
    except AssertionError as error:
        # The parser checks the version of YAML with an assertion.
        raise ValueError(f"it isn't YAML 1.1 or 1.2: {error}") from error
    return {} if document is None else document


def _flatten_settings(mapping: Any, above: str = "") -> Iterator[tuple[bytes, StoredSetting]]:
    if not isinstance(mapping, dict):
        raise ValueError("it must be a mapping of names to values")
    for part, value in _stringify_keys(mapping).items():
        name = above + part
        if is_hidden(name.encode()):
            continue
        if not all(part.split("/")):
            raise ValueError(f"the name {name!r} has an empty part")

        # The settings would take such a name for two levels.
        if above and "/" in part:
            raise ValueError(
                f"the name {part!r} in {above} has a slash: write that mapping as JSON in quotes"
            )
        if (
            isinstance(value, _NumberLiteral)
            and isinstance(value.value, int)
            and int(str(value)) != value.value
        ):
            raise ValueError(
                f"{name!r} is an octal number of YAML 1.1, but programs would read it as a decimal one: "
                "write it in decimal, or put it in quotes"
            )
        if isinstance(value, dict):
            yield from list(_flatten_settings(value, f"{name}/")) or [(name.encode(), _encode_setting({}))]
        else:
            yield name.encode(), _encode_setting(value)


def _stringify_keys(mapping: dict[Any, Any]) -> dict[str, Any]:
    """Return the mapping with text as its names."""
    for name in mapping:
        if not isinstance(name, str | _NumberLiteral):
            raise ValueError(f"the name {name!r} isn't text: put it in quotes")
    return _build_unique_dict((getattr(name, "written", name), value) for name, value in mapping.items())


def _encode_setting(value: Any) -> StoredSetting:
    """Return the value as it is stored. Text and bytes only get a type if they could be misread."""
    match value:
        case _NumberLiteral() | _VerbatimScalar():
            return StoredSetting(str(value).encode(), LITERAL_TYPE)
        case bytes():
            return StoredSetting(value, BYTES_TYPE if isinstance(_decode_if_utf8(value), str) else None)
        case str():
            return StoredSetting(encode_value(value), TEXT_TYPE if _is_json_container(value) else None)
    plain = _to_json_value(value)
    return StoredSetting(
        encode_value(plain if isinstance(plain, str | list | dict) else json.dumps(plain)), LITERAL_TYPE
    )


def _is_json_container(text: str) -> bool:
    with suppress(ValueError):
        return isinstance(json.loads(text), list | dict)
    return False


def _to_json_value(value: Any) -> Any:
    """Return the value in the types of JSON."""
    match value:
        case dict():
            return {name: _to_json_value(each) for name, each in _stringify_keys(value).items()}
        case list():
            return [_to_json_value(each) for each in value]
        case date() | time():
            return value.isoformat()
        case _NumberLiteral(value=number) if isinstance(number, int) or math.isfinite(number):
            return number
        case str():
            return str(value)
        case None | int():
            return value
    raise ValueError(f"{value!s:.50} can't be stored as JSON: put it in quotes")


# -- YAML ----------------------------------------------------------------------------------------------------


class _YamlConstructor(SafeConstructor):
    """Keeps the spelling of numbers and dates, and rejects duplicate names."""

    def flatten_mapping(self, node: MappingNode) -> None:
        # NB: ruamel.yaml doesn't look for duplicates in a mapping that merges another one with "<<"
        # (findings/ruamel-yaml-merge-hides-duplicates.sh).
        own = node.value[len(node.merge or ()) :]
        _build_unique_dict((name.value, None) for name, _ in own if isinstance(name, ScalarNode))
        super().flatten_mapping(node)

    def construct_number(self, node: ScalarNode) -> _NumberLiteral:
        is_whole = str(node.tag).endswith(":int")
        return _NumberLiteral(
            node.value, (self.construct_yaml_int if is_whole else self.construct_yaml_float)(node)
        )

    def construct_literal(self, node: ScalarNode) -> _VerbatimScalar:
        return _VerbatimScalar(self.construct_scalar(node))


for _tag in ("int", "float"):
    _YamlConstructor.add_constructor(f"tag:yaml.org,2002:{_tag}", _YamlConstructor.construct_number)
for _tag in ("tag:yaml.org,2002:timestamp", "!literal"):
    _YamlConstructor.add_constructor(_tag, _YamlConstructor.construct_literal)
_YamlConstructor.add_constructor("tag:yaml.org,2002:value", _YamlConstructor.construct_yaml_str)


class _YamlRepresenter(SafeRepresenter):
    """Writes text with line breaks or control characters in double quotes, which keep it exactly."""

    def represent_text(self, text: str) -> ScalarNode:
        return self.represent_scalar("tag:yaml.org,2002:str", text, None if text.isprintable() else '"')


_YamlRepresenter.add_representer(str, _YamlRepresenter.represent_text)
_YamlRepresenter.add_representer(ScalarNode, lambda _, node: node)


def _dump_yaml(document: dict[str, Any]) -> str:
    yaml = YAML(typ="safe", pure=True)
    out = StringIO()
    yaml.Representer, yaml.default_flow_style, yaml.width = _YamlRepresenter, False, 1 << 30
    yaml.representer.sort_base_mapping_type_on_output = False
    yaml.dump(document, out)
    return out.getvalue()


def _to_yaml_value(setting: StoredSetting) -> Any:
    """Return what to write in YAML, so that reading it gives the same bytes and the same type."""
    text = setting.value if setting.content_type == BYTES_TYPE else _decode_if_utf8(setting.value)
    if setting.content_type != LITERAL_TYPE or isinstance(text, bytes):
        return text
    with suppress(ValueError, YAMLError):
        value = setting.parse_value()
        tag = {int: "int", float: "float", date: "timestamp", datetime: "timestamp"}.get(type(value))
        if tag and text not in ("inf", "-inf", "nan"):
            value = ScalarNode(f"tag:yaml.org,2002:{tag}", text)
        if list(_flatten_settings(_load_yaml(_dump_yaml({"a": value})))) == [(b"a", setting)]:
            return value

    # YAML has no time of day, and would lose the layout of JSON that was edited by hand.
    return ScalarNode("!literal", text, style='"')


def _decode_if_utf8(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data
