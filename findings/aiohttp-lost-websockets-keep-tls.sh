#!/usr/bin/env bash
# With aiohttp 3.14.5 on uvloop 0.24.0, a WebSocket whose connection is lost stays in a reference cycle, together with
# the buffers of TLS. One that is closed properly is freed at once. A long-lived connection is in the oldest generation,
# so only a full garbage collection frees it. Python schedules those by the number of objects, not by their size.
#
# Seen:
#   closed properly: 0 of 20 remain, and 0 after a full collection
#   lost: 20 of 20 remain, and 0 after a full collection
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --disable-pip-version-check --target lib uvloop==0.24.0 aiohttp==3.14.5 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout key -out cert 2>/dev/null
PYTHONPATH=lib python3 - <<'PYTHON' | tee seen
import asyncio
import gc
import ssl

import aiohttp
import uvloop
from aiohttp import web


async def serve(request):
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    if request.path == "/lost":
        request.transport.close()
    else:
        await socket.close()
    return socket


async def connect(url):
    trusting = ssl.create_default_context(cafile="cert")
    async with aiohttp.ClientSession() as session, session.ws_connect(url, ssl=trusting) as socket:
        # Over its life, a connection survives collections like this one.
        gc.collect(1)
        await socket.receive()


def count_connections():
    return sum(type(each).__name__ == "SSLProtocol" for each in gc.get_objects())


async def main():
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain("cert", "key")
    runner = web.ServerRunner(web.Server(serve))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=serving).start()
    for name, path in (("closed properly", "/"), ("lost", "/lost")):
        for _ in range(20):
            await connect(f"https://127.0.0.1:{runner.addresses[0][1]}{path}")
        await asyncio.sleep(1)
        gc.collect(1)
        remaining = count_connections()
        gc.collect()
        print(f"{name}: {remaining} of 20 remain, and {count_connections()} after a full collection")
    await runner.cleanup()


# The script makes all collections itself, so that its counts are exact.
gc.disable()
uvloop.run(main())
PYTHON
diff - seen <<'SEEN'
closed properly: 0 of 20 remain, and 0 after a full collection
lost: 20 of 20 remain, and 0 after a full collection
SEEN
