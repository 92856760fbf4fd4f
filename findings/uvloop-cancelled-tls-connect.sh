#!/usr/bin/env bash
# On uvloop 0.24.0, a request of aiohttp 3.14.5 that times out while it connects with TLS to a healthy server is
# sometimes followed by an error in the log: uvloop writes to the socket that it has closed. The program goes on.
# It is a race, so requests are repeated for up to a minute. About one in a hundred showed it.
#
# Seen:
#   Fatal error on SSL protocol: RuntimeError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --disable-pip-version-check --target lib uvloop==0.24.0 aiohttp==3.14.5 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout key -out cert 2>/dev/null
PYTHONPATH=lib python3 - <<'PYTHON' | tee seen
import asyncio
import socket
import ssl
import threading
import time
from contextlib import suppress
from random import uniform

import aiohttp
import uvloop

serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
serving.load_cert_chain("cert", "key")
trusting = ssl.create_default_context(cafile="cert")
listener = socket.create_server(("127.0.0.1", 0))
url, logged, end = f"https://127.0.0.1:{listener.getsockname()[1]}/", set(), time.time() + 60


def serve():
    while True:
        with suppress(OSError), serving.wrap_socket(listener.accept()[0], server_side=True) as connection:
            connection.recv(9999)
            connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")


def note(loop, context):
    if "SSL" in context["message"]:
        logged.add(f"{context['message']}: {type(context['exception']).__name__}")


async def ask(session):
    while not logged and time.time() < end:
        asyncio.get_running_loop().call_later(uniform(0, 0.01), time.sleep, uniform(0, 0.005))  # a busy loop
        with suppress(aiohttp.ClientError, OSError):
            async with asyncio.timeout(uniform(0, 0.04)), session.get(url, ssl=trusting):
                pass


async def main():
    asyncio.get_running_loop().set_exception_handler(note)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
        await asyncio.gather(*(ask(session) for _ in range(4)))


for _ in range(4):
    threading.Thread(target=serve, daemon=True).start()
uvloop.run(main())
print(*logged)
PYTHON
diff - seen <<<'Fatal error on SSL protocol: RuntimeError'
