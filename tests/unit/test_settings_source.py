"""Tests for ``RaftkvSettingsSource``, which loads pydantic-settings fields from keys."""

from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, Json, SecretStr, ValidationError
from pydantic_settings import BaseSettings, NoDecode

from raftkv import AsyncClient, Item
from raftkv.settings import RaftkvSettingsSource
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop


class Database(BaseModel):
    host: str = Field("", validation_alias=AliasChoices("host", "server"))
    port: int = 0


@dataclass
class Point:
    x: int


class Settings(BaseSettings, env_nested_delimiter="__", env_prefix="TEST_"):
    workers: int = Field(1, validation_alias=AliasChoices("n_workers", "threads"))
    db: Database | None = None
    replicas: dict[str, Database] = {}
    tags: list[str] = []
    either: list[int] | str = ""
    raw: bytes = b""
    password: SecretStr = SecretStr("")
    point: Point | None = None
    plain: Annotated[list[str] | str, NoDecode] = ""
    parsed: Json[list[int]] = "[]"
    second: int = Field(0, validation_alias=AliasPath("pair", 1))


def load(keys: Any, *, is_first: bool = True, **config: Any) -> Settings:
    class Loaded(Settings, **config):
        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, env_settings: Any, **_: Any) -> Any:
            sources = RaftkvSettingsSource(settings_cls, keys, "app/"), env_settings
            return sources if is_first else sources[::-1]

    return Loaded()


def items(values: dict[str, str]) -> dict[str, Item]:
    return {
        f"app/{key}": Item(f"app/{key}", text.encode(errors="surrogateescape"), 1, 1, 1)
        for key, text in values.items()
    }


@pytest.mark.parametrize("keys", [("threads", "THREADS"), ("db/port", "db/Port"), ("db/port", "DB/port")])
@pytest.mark.parametrize("step", [1, -1])
def test_keys_for_same_setting_differing_only_in_case_raise_value_error(
    keys: tuple[str, str], step: int
) -> None:
    conflicting = items(dict.fromkeys(keys[::step], "4"))
    with pytest.raises(ValueError, match="are the same setting"):
        load(conflicting)
    assert load(items({"unknown": "1", "UNKNOWN": "2", "threads": "4"})).workers == 4


def test_dict_field_is_ordered_by_key_not_by_write_order() -> None:
    assert list(load(items({"replicas/us/port": "1", "replicas/eu/port": "2"})).replicas) == ["eu", "us"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("values", "name", "expected"),
    [
        ({"Threads": "4", "unknown": "1", "unknown/too": "2", "db/": ""}, "workers", 4),
        ({"threads": "4", "n_workers": "5"}, "workers", 5),
        ({"db/SERVER": "a", "db/port": "7"}, "db", Database(host="a", port=7)),
        ({"db": '{"server": "a"}'}, "db", Database(host="a")),
        ({"replicas/Eu/server": "a"}, "replicas", {"Eu": Database(host="a")}),
        ({"replicas/us": '{"port": 2}'}, "replicas", {"us": Database(port=2)}),
        ({"tags": '["a"]'}, "tags", ["a"]),
        ({"either": "[1]"}, "either", [1]),
        ({"either": "1"}, "either", "1"),
        ({"raw": "\udcff"}, "raw", b"\xff"),
        ({"password": "[1]"}, "password", SecretStr("[1]")),
        ({"point/x": "1"}, "point", Point(1)),
        ({"point": '{"x": 1}'}, "point", Point(1)),
        ({"plain": '["a"]'}, "plain", '["a"]'),
        ({"parsed": "[1]"}, "parsed", [1]),
        ({"pair": "[1, 2]"}, "second", 2),
    ],
)
def test_keys_are_mapped_to_fields_and_decoded_by_field_type(
    values: dict[str, str], name: str, expected: object
) -> None:
    assert getattr(load(items(values)), name) == expected


def test_case_sensitive_settings_ignore_key_with_different_case() -> None:
    assert load(items({"Threads": "4"}), case_sensitive=True).workers == 1


@pytest.mark.parametrize(("ours", "theirs"), [(0, 0), (0, 1), (1, 0), (1, 1)])
@pytest.mark.parametrize("is_first", [True, False])
def test_first_source_takes_precedence_regardless_of_alias(
    monkeypatch: pytest.MonkeyPatch, ours: int, theirs: int, is_first: bool
) -> None:
    """pydantic-settings 2.16.4 merges sources by name, and pydantic then prefers the first alias."""
    workers = ("n_workers", "threads")
    host = ("host", "server")
    monkeypatch.setenv(workers[theirs], "2")
    monkeypatch.setenv(f"TEST_db__{host[theirs]}", "environment")
    monkeypatch.setenv("TEST_db__port", "7")
    settings = load(items({workers[ours]: "3", f"db/{host[ours]}": "raftkv"}), is_first=is_first)
    assert settings.workers == (3 if is_first else 2)
    assert settings.db == Database(host="raftkv" if is_first else "environment", port=7)


def test_errors_for_invalid_json_and_conflicting_keys_name_the_field() -> None:
    with pytest.raises(ValidationError, match="tags"):
        load(items({"tags": "[not JSON"}))
    for values in ({"db": "{}", "db/port": "1"}, {"db/port": "1", "db": "{}"}):
        with pytest.raises(ValueError, match="'db' under 'app/' has both"):
            load(items(values))


async def test_reloading_settings_from_view_returns_updated_value(loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url, learn=False) as client:
        await client.put("threads", "9")
        await client.put("app/threads", "2")
        async with client.view("") as view:
            assert load(view).workers == 2
            await view.wait_for((await client.put("app/threads", "3")).revision)
            assert load(view).workers == 3


def test_prefix_without_trailing_slash_excludes_sibling_keys() -> None:
    keys = {key: Item(key, b"2", 1, 1, 1) for key in ("app/threads", "appraw")}
    assert RaftkvSettingsSource(Settings, keys, "app")() == {"n_workers": "2"}


@pytest.mark.parametrize("prefix", ["app/", "app:"])
def test_key_equal_to_prefix_is_ignored(prefix: str) -> None:
    class Unnamed(BaseSettings):
        message: str = Field("", validation_alias=AliasChoices(""))

    assert RaftkvSettingsSource(Unnamed, {prefix: Item(prefix, b"a commit", 1, 1, 1)}, prefix)() == {}
