"""Tests that a settings class gets the same values from a synced .env file as from the file itself."""

from enum import Enum
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import AliasChoices, BaseModel, BeforeValidator, Field
from pydantic_settings import BaseSettings

from raftkv import AsyncClient, Item
from raftkv.base.setting_types import LITERAL_CONTENT_TYPE
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.settings import LiveSettings, RaftkvSettingsSource
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop


class Level(Enum):
    LOW = 1
    HIGH = 2


class Database(BaseModel):
    host: str = Field("local", validation_alias=AliasChoices("host", "server"))
    port: int = 0
    pool_size: int = 1
    options: dict[str, int] = {}


class Settings(BaseSettings, env_prefix="SHOP_", env_nested_delimiter="__", extra="ignore"):
    debug: bool = True
    level: Level = Level.LOW
    db: Database = Database()
    db_name: str | None = "shop"
    tags: list[str] = []
    threads: int = Field(1, validation_alias="N_THREADS")


def load(model: type[Settings], values: dict[str, str]) -> Settings:
    keys = {f"c/{name}": Item(f"c/{name}", value.encode(), 1, 1, 1) for name, value in values.items()}
    return model(**RaftkvSettingsSource(model, keys, "c/")())


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({}, 'SHOP_DEBUG=false shop_db__Port=5 SHOP_TAGS=["a"] N_THREADS=3 OTHER=1'),
        ({}, 'SHOP_DB={"host":"a","port":1} SHOP_DB__PORT=2 SHOP_DB__OPTIONS__EU=3'),
        ({}, "SHOP_N_THREADS=3 DB__PORT=1 SHOP_DEBUG=false"),
        ({"extra": "allow"}, "SHOP_DEBUG=false SHOP_DB__SERVER=a"),
        ({"extra": "forbid"}, "SHOP_DEBUG=false SHOP_DB__SERVER=a"),
        ({"env_prefix": ""}, 'DB={"host":"a","port":1} DB__PORT=2 DEBUG=false'),
        ({"env_nested_delimiter": None}, "SHOP_DEBUG=false SHOP_DB__PORT=2"),
        ({"case_sensitive": True}, "SHOP_debug=false SHOP_DEBUG=true SHOP_db__options__EU=1"),
        (
            {"env_prefix": "", "env_nested_delimiter": "_", "env_nested_max_split": 1},
            "DB_POOL_SIZE=2 DB_NAME=a",
        ),
        ({"env_prefix": "", "env_nested_delimiter": "_"}, 'TAGS=["a"] TAGS_URL=b'),
        ({"populate_by_name": True}, "N_THREADS=3 SHOP_THREADS=4"),
        ({"env_ignore_empty": True}, "SHOP_DEBUG= SHOP_DB__PORT= SHOP_DB__HOST=a N_THREADS="),
        ({"env_prefix": "", "env_ignore_empty": True}, "DEBUG= DB_NAME=a"),
        ({"env_prefix": ""}, "DB_NAME="),
        ({"env_parse_none_str": "none"}, "SHOP_DB_NAME=none"),
        ({"env_prefix": "", "env_parse_none_str": "none"}, "DB_NAME=none"),
        ({"env_parse_enums": True}, "SHOP_LEVEL=HIGH"),
        ({"env_prefix_target": "all"}, "SHOP_N_THREADS=3 SHOP_DEBUG=false"),
    ],
)
def test_synced_file_gives_the_values_of_the_file(tmp_path: Path, config: Any, text: str) -> None:
    class Configured(Settings, **config):
        pass

    (file := tmp_path / ".env").write_text("\n".join(text.split()))
    values = {name.decode(): setting.value.decode() for name, setting in read_sync_source(file).items()}
    from_file = Configured(_env_file=file).model_dump()
    assert load(Configured, values).model_dump() == from_file != Configured().model_dump()


def test_plain_keys_work_beside_variables_which_win() -> None:
    plain = {"debug": "true", "tags": '["a"]', "db/host": "plain", "db/port": "1"}
    settings = load(Settings, plain | {"SHOP_DEBUG": "false", "SHOP_DB__SERVER": "variable"})
    assert (settings.debug, settings.tags, settings.db.host, settings.db.port) == (
        False,
        ["a"],
        "variable",
        1,
    )


def test_key_of_another_field_is_no_entry_of_a_list() -> None:
    class Underscored(Settings, env_prefix="", env_nested_delimiter="_"):
        tags_url: str = ""

    settings = load(Underscored, {"tags_url": "a"})
    assert (settings.tags, settings.model_dump()["tags_url"]) == ([], "a")


def test_variables_that_differ_only_in_case_are_refused() -> None:
    with pytest.raises(ValueError, match="are the same setting"):
        load(Settings, {"SHOP_DB__PORT": "1", "shop_db__port": "2"})


def test_earlier_source_overrides_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = {key: Item(key, b"1", 1, 1, 1) for key in ("c/SHOP_DB__HOST", "c/SHOP_DB__PORT")}

    class Layered(Settings):
        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, env_settings: Any, **_: Any) -> Any:
            return env_settings, RaftkvSettingsSource(settings_cls, keys, "c/")

    monkeypatch.setenv("SHOP_DB__SERVER", "environment")
    assert Layered().db == Database(host="environment", port=1)


@pytest.mark.parametrize(
    ("name", "problem"), [("SHOP_DB__PORT", "db/port (int_parsing)"), ("SHOP_TAGS", '"tags"')]
)
async def test_live_settings_name_invalid_variable_without_its_value(
    loop: MemoryLoop, caplog: pytest.LogCaptureFixture, name: str, problem: str
) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        await client.put("c/SHOP_DEBUG", "false")
        async with LiveSettings(Settings, client, "c/") as settings:
            await settings.view.wait_for((await client.put(f"c/{name}", "hunter2")).revision)
            assert settings.current.debug is False
    assert problem in caplog.text
    assert "hunter2" not in caplog.text


def test_key_without_the_prefix_must_be_spelled_like_its_field(caplog: pytest.LogCaptureFixture) -> None:
    class Shop(Settings):
        pass

    values = {
        "DEBUG": "false",
        "Db_Name": "hunter2",
        "tags": '["a"]',
        "DB/Port": "1",
        "n_threads": "2",
        "X": "1",
    }
    for _ in range(2):
        settings = load(Shop, values)
    assert (settings.debug, settings.db_name) == (True, "shop")
    assert (settings.tags, settings.db.port, settings.threads) == (["a"], 1, 2)
    assert caplog.messages == [
        f"Shop ignores the key 'c/{key}', which lacks its env_prefix 'SHOP_'. If the key is meant for it, "
        f"rename it to 'c/{key.lower()}'"
        for key in ("DEBUG", "Db_Name")
    ]
    assert load(Shop, {"DEBUG": "true", "debug": "false"}).debug is False


def test_case_is_still_ignored_without_a_prefix_and_for_typed_keys(caplog: pytest.LogCaptureFixture) -> None:
    class Unprefixed(Settings, env_prefix=""):
        pass

    assert load(Unprefixed, {"DEBUG": "false"}).debug is False
    typed = {"c/DEBUG": Item("c/DEBUG", b"false", 1, 1, 1, content_type=LITERAL_CONTENT_TYPE)}
    assert RaftkvSettingsSource(Settings, typed, "c/")() == {"debug": False}
    assert not caplog.messages


def test_variable_of_one_field_does_not_set_another(caplog: pytest.LogCaptureFixture) -> None:
    class Overlapping(Settings, env_prefix="DB_"):
        name: str = ""

    settings = load(Overlapping, {"DB_NAME": "a"}).model_dump()
    assert (settings["name"], settings["db_name"], caplog.messages) == ("a", "shop", [])


def test_alias_is_still_an_ordinary_key_for_what_no_variable_could_hold() -> None:
    class Aliased(Settings):
        hosts: Annotated[list[str], BeforeValidator(str.split)] = Field([], validation_alias="HOSTS")
        secret: bytes = Field(b"", validation_alias="SECRET")

    keys = {key: Item(key, value, 1, 1, 1) for key, value in (("c/HOSTS", b"a b"), ("c/SECRET", b"\xff"))}
    settings = Aliased(**RaftkvSettingsSource(Aliased, keys, "c/")())
    assert (settings.hosts, settings.secret) == (["a", "b"], b"\xff")


def test_variable_sets_no_option_of_the_class() -> None:
    keys = {key: Item(key, b"a", 1, 1, 1) for key in ("c/SHOP__ENV_FILE", "c/_ENV_FILE", "c/SHOP_OTHER")}
    assert RaftkvSettingsSource(Settings, keys, "c/")() == {"other": "a"}


class Postgres(BaseSettings, env_prefix="PG_"):
    host: str = "localhost"
    port: int = 5432


class Shop(Settings):
    postgres: Postgres = Field(default_factory=Postgres)


def test_variable_of_nested_class_is_between_ordinary_key_and_variable_of_outer_class() -> None:
    values = {"postgres/host": "plain", "postgres/port": "1"}
    for name, host in (("OTHER", "plain"), ("PG_HOST", "own"), ("SHOP_POSTGRES__HOST", "outer")):
        values[name] = host
        assert load(Shop, values).model_dump()["postgres"] == {"host": host, "port": 1}


def test_environment_overrides_nested_class_only_as_an_earlier_source(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = {"PG_HOST": "key", "PG_PORT": "1"}
    keys = {f"c/{name}": Item(f"c/{name}", value.encode(), 1, 1, 1) for name, value in values.items()}

    class Layered(Shop):
        @classmethod
        def settings_customise_sources(cls, settings_cls: Any, env_settings: Any, **_: Any) -> Any:
            return env_settings, RaftkvSettingsSource(settings_cls, keys, "c/")

    monkeypatch.setenv("PG_HOST", "environment")
    assert Layered().postgres == Postgres(host="environment", port=1)
    assert load(Shop, values).model_dump()["postgres"] == {"host": "key", "port": 1}


def test_defaults_that_may_have_other_prefixes_get_no_variables() -> None:
    class Replicated(Shop):
        replica: Postgres = Postgres(_env_prefix="REPLICA_")

    settings = load(Replicated, {"PG_HOST": "primary"}).model_dump()
    assert (settings["postgres"]["host"], settings["replica"]["host"]) == ("primary", "localhost")


async def test_nested_class_of_plain_model_is_reloaded_and_its_invalid_variable_is_named(
    loop: MemoryLoop, caplog: pytest.LogCaptureFixture
) -> None:
    class Plain(BaseModel):
        postgres: Postgres = Postgres()

    async with (
        RestNode(loop) as node,
        AsyncClient(node.url) as client,
        LiveSettings(Plain, client, "c/") as live,
    ):
        for port in ("1", "hunter2"):
            await live.view.wait_for((await client.put("c/PG_PORT", port)).revision)
            assert live.current.postgres.port == 1
    assert "postgres/port (int_parsing)" in caplog.text
    assert "hunter2" not in caplog.text
