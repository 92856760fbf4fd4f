#!/usr/bin/env bash
# etcdctl 3.4.23 (Debian 12) meets nghttp2 (ngh2 0.3.0). For commands that address one member, etcdctl sends the whole
# URL as the :authority, and nghttp2 resets the stream before the server sees the request. Other commands work, and so
# does an endpoint without a scheme.
#
# Seen, with a server that answers every request with the error "reached":
#   http://127.0.0.1:42379 get k: reached
#   http://127.0.0.1:42379 endpoint status: PROTOCOL_ERROR
#   127.0.0.1:42379 get k: reached
#   127.0.0.1:42379 endpoint status: reached
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download etcd-client=3.4.23-4+b4 2>/dev/null
dpkg -x etcd-client*.deb .
python3 -m pip install -q --disable-pip-version-check --target . ngh2==0.3.0 2>/dev/null
cat >server.py <<'PYTHON'
import socketserver, ngh2

ANSWER = [(b":status", b"200"), (b"content-type", b"application/grpc"), (b"grpc-status", b"3"), (b"grpc-message", b"reached")]

class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        http2 = ngh2.Connection(ngh2.Role.SERVER)
        http2.initiate_connection()
        while data := self.request.recv(65536):
            http2.receive_data(data)
            for event in http2.events():
                if isinstance(event, ngh2.RequestReceived):
                    http2.send_response(event.stream_id, ANSWER, end_stream=True)
            self.request.sendall(http2.data_to_send())

socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("127.0.0.1", 42379), Handler).serve_forever()
PYTHON
python3 server.py 2>log &
for endpoint in http://127.0.0.1:42379 127.0.0.1:42379; do
  for command in "get k" "endpoint status"; do
    echo "$endpoint $command: $(usr/bin/etcdctl --endpoints $endpoint $command 2>&1 | grep -o 'reached\|PROTOCOL_ERROR' | tail -1)"
  done
done | tee seen
diff - seen <<'EXPECTED'
http://127.0.0.1:42379 get k: reached
http://127.0.0.1:42379 endpoint status: PROTOCOL_ERROR
127.0.0.1:42379 get k: reached
127.0.0.1:42379 endpoint status: reached
EXPECTED
