"""Tests for ``LiveSettings`` with an ``AsyncClient``."""

import asyncio

import pytest
from pydantic import BaseModel

from raftkv import AsyncClient
from raftkv.settings import LiveSettings


class Settings(BaseModel):
    workers: int = 1


async def test_unread_settings_keep_last_valid_state_each_time_they_are_entered(client: AsyncClient) -> None:
    settings = LiveSettings(Settings, client, "config/")
    for workers in (8, 9):
        async with settings:
            for value in (str(workers), "many"):
                await client.put("config/workers", value)
                await asyncio.sleep(1)
            assert settings.current.workers == workers
        assert not settings.view.is_current


async def test_invalid_settings_fail_on_entry(client: AsyncClient) -> None:
    await client.put("config/workers", "many")
    settings = LiveSettings(Settings, client, "config/")
    with pytest.raises(ValueError, match="fix workers"):
        await settings.__aenter__()
    assert not settings.view.is_current


async def test_reading_before_entry_raises(client: AsyncClient) -> None:
    with pytest.raises(RuntimeError, match="not started"):
        _ = LiveSettings[Settings](Settings, client, "config/").current
