"""Tests for ``LiveSettings``, which needs the blocking client and threads. For forks, see test_forks.py."""

import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from pydantic import BaseModel, field_validator
from pydantic_settings import BaseSettings

from raftkv import Client, Put, RaftkvError
from raftkv.base.setting_types import LITERAL_CONTENT_TYPE, TEXT_CONTENT_TYPE
from raftkv.settings import LiveSettings
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S, block_until

UNREACHABLE_URL = "http://127.0.0.1:1"


class Database(BaseModel):
    port: int


class Shop(BaseModel):
    low: int = 0
    high: int = 0
    db: Database | None = None
    limits: dict[str, int] = {}
    quoted: str = ""
    looked_up: str = ""

    @field_validator("quoted")
    @classmethod
    def quote(cls, value: str) -> str:
        raise ValueError(f"{value} is wrong")

    @field_validator("looked_up")
    @classmethod
    def look_up(cls, value: str) -> str:
        raise KeyError(value)


def write(client: Client, settings: LiveSettings, values: dict[str, str]) -> None:
    puts = [Put(f"shop/{name}", value) for name, value in values.items()]
    settings.view.wait_for(client.txn().then(*puts).commit().revision, DEADLINE_S)


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "raftkv.settings"]


def test_invalid_change_is_ignored_entirely_and_logged_once(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    settings = LiveSettings(Shop, client, "shop")
    write(client, settings, {"low": "1"})
    valid = settings.current
    write(client, settings, {"low": "2", "high": "many"})
    assert settings.current is valid
    write(client, settings, {"": "the message of a sync", "low": "2"})
    assert settings.current is valid
    write(client, settings, {"high": "3"})
    assert settings.current == Shop(low=2, high=3)
    block_until(lambda: errors(caplog))
    assert errors(caplog) == ["The settings under 'shop/' are invalid, and aren't used: high (int_parsing)"]


def test_latest_valid_settings_are_retained_even_if_never_read(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    seen = []

    class Noted(Shop):
        def model_post_init(self, context: object) -> None:
            seen.append(self.low)

    settings = LiveSettings(Noted, client, "shop/")
    assert settings.current.low == 0
    client.put("shop/low", "1")
    block_until(lambda: 1 in seen)
    client.put("shop/low", "none")
    block_until(lambda: errors(caplog))
    assert settings.current.low == 1
    assert seen == [0, 1]


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"db/port": "hunter2"}, "db/port (int_parsing)"),
        ({"db": '{"host": "hunter2"}'}, "db/port (missing)"),
        ({"limits": '{"hunter2": "x"}'}, "limits/* (int_parsing)"),
        ({"quoted": "hunter2"}, "quoted (value_error)"),
        ({"looked_up": "hunter2"}, "a validator raises KeyError"),
        ({"db": "hunter2", "db/port": "1"}, "both a value and keys below it"),
    ],
)
def test_invalid_initial_settings_error_names_cause_without_leaking_values(
    client: Client, caplog: pytest.LogCaptureFixture, values: dict[str, str], named: str
) -> None:
    settings = LiveSettings(Shop, client, "shop/")
    write(client, settings, values)
    with pytest.raises(ValueError, match="has seen no valid ones") as raised:
        _ = settings.current
    for text in ("".join(traceback.format_exception(raised.value)), caplog.text):
        assert named in text
        assert "hunter2" not in text
    settings.view.wait_for(client.delete_range(prefix="shop/").revision, DEADLINE_S)
    assert settings.current == Shop()


def test_readers_see_atomic_and_monotonic_updates(client: Client) -> None:
    settings = LiveSettings(Shop, client, "shop/")

    def read() -> None:
        last = 0
        while last < 20:
            shop = settings.current
            assert last <= shop.low == shop.high
            last = shop.low

    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(read) for _ in range(2)]
        for number in map(str, range(1, 21)):
            client.txn().then(Put("shop/low", number), Put("shop/high", number)).commit()
        for reader in readers:
            reader.result()


def test_settings_need_cluster_only_for_first_uncached_read(tmp_path: Path) -> None:
    with Client(UNREACHABLE_URL, timeout=0.1) as client:
        settings = LiveSettings(Shop, client, "shop/")
        with pytest.raises(RaftkvError):
            _ = settings.current

    with closing(LoopThread()) as thread:
        node = RestNode(thread)
        with Client(node.url, timeout=DEADLINE_S, learn=False) as client:
            client.put("shop/low", "1")
            settings = LiveSettings(Shop, client, "shop/", cache=tmp_path / "cache")
            with closing(node):
                assert settings.current.low == 1
            block_until(lambda: not settings.view.is_current)
            assert settings.current.low == 1

    with Client(UNREACHABLE_URL, timeout=0.1) as client:
        assert LiveSettings(Shop, client, "shop/", cache=tmp_path / "cache").current.low == 1


def test_stored_keys_override_environment_variables(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    class FromEnvironment(BaseSettings, env_prefix="SHOP_"):
        low: int
        high: int

    monkeypatch.setenv("SHOP_LOW", "1")
    monkeypatch.setenv("SHOP_HIGH", "1")
    client.put("shop/high", "2")
    assert LiveSettings(FromEnvironment, client, "shop/").current.model_dump() == {"low": 1, "high": 2}


def test_change_of_only_content_type_is_applied_and_cached(client: Client, tmp_path: Path) -> None:
    class Typed(BaseModel):
        proxy: bool | str
        version: str

    client.put("shop/proxy", "false", content_type=TEXT_CONTENT_TYPE)
    client.put("shop/version", "3.10", content_type=LITERAL_CONTENT_TYPE)
    settings = LiveSettings(Typed, client, "shop", cache=tmp_path / "cache")
    assert settings.current.proxy == "false"
    settings.view.wait_for(
        client.put("shop/proxy", "false", content_type=LITERAL_CONTENT_TYPE).revision, DEADLINE_S
    )
    assert settings.current == Typed(proxy=False, version="3.10")
    block_until(
        lambda: (
            (tmp_path / "cache").exists()
            and (tmp_path / "cache").read_text().count(LITERAL_CONTENT_TYPE) == 2
        )
    )
    with closing(Client(UNREACHABLE_URL, timeout=0.1)) as offline:
        assert LiveSettings(Typed, offline, "shop", cache=tmp_path / "cache").current == settings.current


def test_pydantic_before_mode_validator_receives_parsed_value_instead_of_text(client: Client) -> None:
    class Switch(BaseModel):
        mode: str

        @field_validator("mode", mode="before")
        @classmethod
        def name(cls, value: object) -> str:
            return "on" if value else "off"

    client.put("shop/mode", "false", content_type=LITERAL_CONTENT_TYPE)
    assert LiveSettings(Switch, client, "shop").current.mode == "off"


def test_settings_prefix_without_hash_tag_gets_updates_from_all_raft_groups() -> None:
    with (
        closing(LoopThread()) as thread,
        closing(GroupPair(thread)) as groups,
        Client(groups.home.url, timeout=DEADLINE_S, learn=False) as client,
    ):
        groups.move("g2")
        settings = LiveSettings(Shop, client, "shop/")
        assert settings.current.low == 0

        # Once g2 is ahead of g1, its writes don't change the view's revision.
        moved = f"{{{KEY}}}"
        for number in range(10):
            write(client, settings, {f"limits/{moved}": str(number)})
            assert settings.current.limits == {moved: number}
        write(client, settings, {"low": "1"})
        assert settings.current.low == 1
