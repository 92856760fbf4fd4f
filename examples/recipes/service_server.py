"""A web server that is registered while it runs.

On SIGTERM, it deregisters first, and serves its last clients for DRAIN_S seconds. If it is killed, it stays
listed for up to TTL_S seconds. service_client.py calls it.
"""

import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from raftkv import Client

TTL_S = 10
DRAIN_S = 1.0


class Hello(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = f"hello from {address}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
# In production, use an address that other machines can reach.
server = ThreadingHTTPServer(("127.0.0.1", 0), Hello)
address = f"127.0.0.1:{server.server_port}"
threading.Thread(target=server.serve_forever, daemon=True).start()
with Client() as client, client.register("hello", address, ttl=TTL_S, meta={"version": 1}):
    print(f"listening on {address}", flush=True)
    # stop.wait() could miss the signal: if another thread receives it, nothing wakes this one.
    while not stop.is_set():
        time.sleep(0.1)
time.sleep(DRAIN_S)  # serve clients that have just looked it up
server.shutdown()
