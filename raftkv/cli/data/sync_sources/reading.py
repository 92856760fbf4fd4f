"""Reading a source of any kind, and reporting its errors."""

import json
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ruamel.yaml.error import YAMLError

from raftkv.base.setting_types import StoredSetting
from raftkv.base.text import format_size
from raftkv.cli.data.sync_sources.directory import read_directory
from raftkv.cli.data.sync_sources.documents import NestedHiddenNameError, check_limits, flatten_settings
from raftkv.cli.data.sync_sources.env_file import parse_env_file
from raftkv.cli.data.sync_sources.json_toml import find_line_of_name, load_json, load_toml
from raftkv.cli.data.sync_sources.limits import (
    MAX_ENV_FILE_BYTES,
    MAX_SOURCE_BYTES,
    TOO_DEEP,
    SourceLimitError,
)
from raftkv.cli.data.sync_sources.names import to_dict_rejecting_duplicates
from raftkv.cli.data.sync_sources.yaml_file import load_yaml
from raftkv.cli.output import CliError
from raftkv.cli.text_input import explain_syntax_error

_LOADERS_BY_SUFFIX: dict[str, Callable[[str], Any]] = {
    ".yaml": load_yaml,
    ".yml": load_yaml,
    ".toml": load_toml,
    ".json": load_json,
}


def read_sync_source(path: Path) -> dict[bytes, StoredSetting]:
    """Return the values of a source by name.

    Raises ``CliError`` if it is missing, invalid, too large or empty.
    """
    try:
        root = path.resolve(strict=True)
        values = to_dict_rejecting_duplicates(read_directory(root) if root.is_dir() else _read_file(path))
    except OSError as error:
        raise CliError(f"{error.filename or path}: {error.strerror}. Nothing was changed") from error
    except (SourceLimitError, RecursionError) as error:
        reason = TOO_DEEP if isinstance(error, RecursionError) else error
        raise CliError(
            f"{path} exceeds a fixed limit: {reason}. Nothing was changed. Split it into smaller sources, "
            "each with its own prefix"
        ) from None
    except (ValueError, TypeError, LookupError, RuntimeError, YAMLError) as error:
        raise CliError(f"{path} is invalid: {' '.join(str(error).split())}. Nothing was changed") from error
    if not values:
        raise CliError(f"{path} has no keys. Nothing was changed. To delete all keys, use raftkv delete")
    return values


def _read_file(path: Path) -> Iterator[tuple[bytes, StoredSetting]]:
    file_name = path.name.lower()
    if load := _LOADERS_BY_SUFFIX.get(path.suffix.lower()):
        return _parse_document(_read_text(path, MAX_SOURCE_BYTES), load)
    if file_name.endswith(".env") or file_name.startswith(".env."):
        return parse_env_file(_read_text(path, MAX_ENV_FILE_BYTES))
    raise ValueError(
        "a source is a directory, or a file that ends with .yaml, .yml, .toml, .json or .env, or has a name "
        "such as .env.production"
    )


def _read_text(path: Path, max_bytes: int) -> str:
    too_large = SourceLimitError(f"it has more than {format_size(max_bytes)}")
    if path.stat().st_size > max_bytes:
        raise too_large
    # A pipe reports no size.
    with path.open("rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise too_large
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError:
        raise ValueError("it isn't UTF-8 text. Save it as UTF-8") from None


def _parse_document(text: str, load: Callable[[str], Any]) -> Iterator[tuple[bytes, StoredSetting]]:
    try:
        document = load(text)
    except (json.JSONDecodeError, tomllib.TOMLDecodeError) as error:
        raise ValueError(f"{error}{explain_syntax_error(error)}") from None
    check_limits(document)
    try:
        yield from flatten_settings(document)
    except NestedHiddenNameError as error:
        if load is not load_yaml and (line := find_line_of_name(text, error.name)):
            raise ValueError(f"line {line}: {error}") from None
        raise
