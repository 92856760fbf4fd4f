"""Background write load for the playground, and a check that no acknowledged write was lost."""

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
    """A load generator that writes to the nodes round-robin, and records each write's outcome.

    A write is "acknowledged", "failed" (certainly not applied) or "unknown" (possibly applied). Every write
    uses a new key, so the presence of a key shows whether its write was applied.
    """

    def __init__(self, http: aiohttp.ClientSession, urls: Sequence[str]) -> None:
        self.keys_by_outcome: dict[str, set[str]] = {"acknowledged": set(), "failed": set(), "unknown": set()}
        self._http = http
        self._urls = urls
        self._key_numbers = count(1)
        self._task: asyncio.Task[None] | None = None
        # The latest result of ``verify_writes``, as JSON for the web page. ``is_good`` is None until it ends.
        self._last_verification: dict[str, Any] | None = None

    def get_status(self) -> dict[str, Any]:
        counts = {outcome: len(keys) for outcome, keys in self.keys_by_outcome.items()}
        return {**counts, "is_running": self._task is not None, "check": self._last_verification}

    def start(self) -> None:
        if self._task is None:
            self._task = asyncio.create_task(self._run_write_loop())
        self._last_verification = None

    async def stop(self) -> None:
        """Stop writing, and wait until every in-flight write has an outcome."""
        task, self._task = self._task, None
        if task is not None:
            await task

    async def _run_write_loop(self) -> None:
        urls = cycle(self._urls)
        async with asyncio.TaskGroup() as writes:
            # ``stop`` ends this loop by clearing ``_task``, so in-flight writes aren't cancelled.
            while self._task is asyncio.current_task():
                writes.create_task(self._write_key(next(urls), f"{_PREFIX}{next(self._key_numbers):07}"))
                await asyncio.sleep(_WRITE_INTERVAL_S)

    async def _write_key(self, url: str, key: str) -> None:
        # NB: write with a POST of an unconditional transaction. aiohttp would retry a PUT automatically and
        # report only the retry's failure, hiding that the first attempt may have been applied.
        body = {"then": [{"put": {"key": key, "value": "written"}}]}
        try:
            async with self._http.post(
                f"{url}/v1/txn?timeout=1s", json=body, timeout=_WRITE_TIMEOUT
            ) as response:
                is_not_applied = (await response.json(content_type=None)).get("outcome") == "not_applied"
                if response.ok:
                    outcome = "acknowledged"
                elif is_not_applied:
                    outcome = "failed"
                else:
                    outcome = "unknown"
        except aiohttp.ClientConnectorError:
            # No connection was established, so the request was never sent.
            outcome = "failed"
        except aiohttp.ClientError, TimeoutError:
            outcome = "unknown"
        self.keys_by_outcome[outcome].add(key)

    async def verify_writes(self) -> tuple[bool, str]:
        """Check that every acknowledged write is stored, and that no failed write is.

        Returns whether the check passed, and a message for the user.
        """
        acknowledged = self.keys_by_outcome["acknowledged"].copy()
        failed = self.keys_by_outcome["failed"].copy()
        unknown = self.keys_by_outcome["unknown"].copy()
        self._last_verification = {"is_good": None, "text": "Reading the keys, which needs a quorum …"}
        passed = False
        if (stored := await self._fetch_stored_keys()) is None:
            text = "The keys can't be read without a quorum. Repair the cluster, and check again."
        elif wrong_keys := sorted((acknowledged - stored) | (failed & stored)):
            text = f"Acknowledged but missing: {len(acknowledged - stored)}. "
            text += f"Failed but stored: {len(failed & stored)}. The first is {wrong_keys[0]}."
        else:
            passed = True
            text = f"None of {len(acknowledged):,} acknowledged writes is missing."
            if unknown:
                text += f" Writes with an unknown outcome: {len(unknown & stored)} of {len(unknown)} applied."
        self._last_verification = {"is_good": passed, "text": text}
        return passed, text

    async def _fetch_stored_keys(self) -> set[str] | None:
        """Return all stored keys of the load, or None if no node can serve the read."""
        # Try each node twice, because an election may take longer than one attempt.
        for url in [*self._urls] * 2:
            keys: set[str] = set()
            query = {"prefix": _PREFIX, "keys_only": "true", "limit": "1000", "timeout": "1s"}
            with suppress(aiohttp.ClientError, TimeoutError):
                while True:
                    async with self._http.get(
                        f"{url}/v1/kv", params=query, timeout=_READ_TIMEOUT, raise_for_status=True
                    ) as response:
                        page = await response.json()
                    keys.update(item["key"] for item in page["items"])
                    if page["cursor"] is None:
                        return keys
                    query["cursor"] = page["cursor"]
        return None
