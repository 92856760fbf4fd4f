"""Clients that write a new key each time, count the outcomes, and later check them against the store."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import count, cycle
from typing import Any

import aiohttp

_PREFIX = "load/"
_WRITE_INTERVAL_S = 0.02
_WRITE_TIMEOUT = aiohttp.ClientTimeout(total=1.5)
_READ_TIMEOUT = aiohttp.ClientTimeout(total=3)


class WriteLoadGenerator:
    def __init__(self, http: aiohttp.ClientSession, urls: Sequence[str]) -> None:
        self.keys_by_outcome: dict[str, set[str]] = {"acknowledged": set(), "failed": set(), "unknown": set()}
        self._http = http
        self._urls = urls
        self._key_numbers = count(1)
        self._task: asyncio.Task[None] | None = None
        self._last_check: dict[str, Any] | None = None

    def get_state(self) -> dict[str, Any]:
        counts = {outcome: len(keys) for outcome, keys in self.keys_by_outcome.items()}
        return {**counts, "is_running": self._task is not None, "check": self._last_check}

    def start(self) -> None:
        self._task, self._last_check = self._task or asyncio.create_task(self._run_write_loop()), None

    async def stop(self) -> None:
        """Stops writing, and returns when each write has its outcome."""
        task, self._task = self._task, None
        if task is not None:
            await task

    async def _run_write_loop(self) -> None:
        urls = cycle(self._urls)
        async with asyncio.TaskGroup() as writes:
            while self._task is asyncio.current_task():
                writes.create_task(self._write_key(next(urls), f"{_PREFIX}{next(self._key_numbers):07}"))
                await asyncio.sleep(_WRITE_INTERVAL_S)

    async def _write_key(self, url: str, key: str) -> None:
        # NB: this must be a POST. aiohttp would retry a PUT by itself, and only report how the retry failed.
        body = {"then": [{"put": {"key": key, "value": "written"}}]}
        try:
            async with self._http.post(
                f"{url}/v1/txn?timeout=1s", json=body, timeout=_WRITE_TIMEOUT
            ) as response:
                has_failed = (await response.json(content_type=None)).get("outcome") == "not_applied"
                outcome = "acknowledged" if response.ok else "failed" if has_failed else "unknown"
        except aiohttp.ClientConnectorError:
            outcome = "failed"
        except (aiohttp.ClientError, TimeoutError):
            outcome = "unknown"
        self.keys_by_outcome[outcome].add(key)

    async def verify_writes(self) -> tuple[bool, str]:
        """Checks that all acknowledged writes are stored, and no failed write is.

        Returns whether that is so, and a text for the user.
        """
        acknowledged, failed, unknown = (keys.copy() for keys in self.keys_by_outcome.values())
        is_good = False
        if (found := await self._fetch_stored_keys()) is None:
            text = "The keys can't be read without a quorum. Repair the cluster, and check again."
        elif wrong := sorted((acknowledged - found) | (failed & found)):
            text = f"Acknowledged but missing: {len(acknowledged - found)}. "
            text += f"Failed but stored: {len(failed & found)}. The first is {wrong[0]}."
        else:
            is_good = True
            text = f"None of {len(acknowledged):,} acknowledged writes is missing."
            if unknown:
                applied = len(unknown & found)
                text += f" Of the {len(unknown)} with an unknown outcome, {applied} were applied."
        self._last_check = {"is_good": is_good, "text": text}
        return is_good, text

    async def _fetch_stored_keys(self) -> set[str] | None:
        # Try each node twice, because an election may take longer than one attempt.
        for url in [*self._urls] * 2:
            found: set[str] = set()
            query = {"prefix": _PREFIX, "keys_only": "true", "limit": "1000", "timeout": "1s"}
            with suppress(aiohttp.ClientError, TimeoutError):
                while True:
                    async with self._http.get(
                        f"{url}/v1/kv", params=query, timeout=_READ_TIMEOUT, raise_for_status=True
                    ) as response:
                        page = await response.json()
                    found.update(item["key"] for item in page["items"])
                    if page["cursor"] is None:
                        return found
                    query["cursor"] = page["cursor"]
        return None
