"""Preloading of raftkv or etcd with the keys that ``requests.lua`` uses."""

import asyncio
import json
from collections.abc import Iterable

import aiohttp

from tools.bench.common.etcd import encode_base64
from tools.bench.common.harness import RunError

BATCH_SIZE = 100  # operations per batch
WRITE_CONNECTIONS = 16
_MAX_REQUEST_BYTES = 512 << 10
_JSON = {"Content-Type": "application/json"}


async def write_keys(kind: str, url: str, keys: int, value_bytes: int) -> None:
    """Write every key once, in batches, through the node at ``url``."""
    size = max(1, min(BATCH_SIZE, _MAX_REQUEST_BYTES // value_bytes))
    batches = iter([range(first, min(first + size, keys)) for first in range(0, keys, size)])
    value = b"x" * value_bytes

    async def write(session: aiohttp.ClientSession) -> None:
        for numbers in batches:
            path, body = _build_batch_request(kind, numbers, value)
            async with session.post(f"{url}{path}", data=body, headers=_JSON) as response:
                if response.status != 200:
                    raise RunError(f"Can't write keys: {response.status} {await response.text()}")

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(write(session) for _ in range(WRITE_CONNECTIONS)))


def _build_batch_request(kind: str, numbers: Iterable[int], value: bytes) -> tuple[str, str]:
    """Return the path and body of a request that writes these keys."""
    keys = [_format_key(number) for number in numbers]
    if kind == "raftkv":
        text = value.decode()
        return "/v1/batch", json.dumps({"ops": [{"put": {"key": key, "value": text}} for key in keys]})
    value64 = encode_base64(value)
    puts = [{"request_put": {"key": encode_base64(key.encode()), "value": value64}} for key in keys]
    return "/v3/kv/txn", json.dumps({"success": puts})


def _format_key(number: int) -> str:
    """Format a key in the same way as requests.lua."""
    return f"key{number:05}"
