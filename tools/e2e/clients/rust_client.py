"""The test client for Rust's etcd-client, via etcd-client-py. See ../etcd_clients.py for the protocol."""

import asyncio
import sys

from etcd_client import Client, CondVar, EtcdLockOption  # type: ignore[import-not-found]

TTL_S = 300  # the binding doesn't renew the lease of a lock that it holds


async def watch(client: Client, key: bytes) -> None:
    ready = CondVar()
    asyncio.ensure_future(ready.wait()).add_done_callback(lambda _: print("> ready"))
    async with client.connect() as connection:
        async for event in connection.watch(key, ready_event=ready):
            print(">", bytes(event.value).decode())
    sys.exit("the watch has ended")


async def lock(client: Client, key: bytes) -> None:
    print("> ready")
    async with client.with_lock(EtcdLockOption(key, ttl=TTL_S)):
        print("> acquired")
        await asyncio.to_thread(sys.stdin.read)
    print("> released")


if __name__ == "__main__":
    job, name, *urls = sys.argv[1:]
    asyncio.run({"watch": watch, "lock": lock}[job](Client(urls), name.encode()))
