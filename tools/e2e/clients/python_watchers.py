"""Watch a key with aetcd or etcd3gw, and print each value's first word. Arguments: ``LIBRARY KEY URL``."""

import asyncio
import sys
from importlib import import_module
from urllib.parse import urlsplit


def report(value: bytes) -> None:
    sys.stdout.write(f"> {value.split()[0].decode()}\n")
    sys.stdout.flush()


async def watch_with_aetcd(key: str, host: str, port: int) -> None:
    async with import_module("aetcd").Client(host, port) as client:
        events = await client.watch(key.encode())
        report(b"ready")
        async for event in events:
            report(event.kv.value)


def watch_with_etcd3gw(key: str, host: str, port: int) -> None:
    events, _ = import_module("etcd3gw").client(host, port).watch(key)
    report(b"ready")
    for event in events:
        report(event["kv"]["value"])


if __name__ == "__main__":
    library, watched, url = sys.argv[1:]
    address = urlsplit(url).hostname or "", urlsplit(url).port or 0
    if library == "aetcd":
        asyncio.run(watch_with_aetcd(watched, *address))
    else:
        watch_with_etcd3gw(watched, *address)
