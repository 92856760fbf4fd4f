#!/usr/bin/env bash
# With opentelemetry-instrumentation-urllib3 0.60b0, a valid call of urllib3 2.5.0's HTTPConnectionPool.urlopen raises
# TypeError if it passes the headers by position. The same call works without the instrumentation, or with a keyword.
#
# Seen:
#   plain, by position: 501
#   instrumented, by keyword: 501
#   instrumented, by position: TypeError
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m pip install -q --disable-pip-version-check --target lib \
  opentelemetry-instrumentation-urllib3==0.60b0 opentelemetry-api==1.39.0 wrapt==1.17.3 urllib3==2.5.0 2>/dev/null
PYTHONPATH=lib python3 - 2>/dev/null <<'PYTHON' | tee seen
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import urllib3
from opentelemetry.instrumentation.urllib3 import URLLib3Instrumentor

server = HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler)  # it answers everything with 501
threading.Thread(target=server.serve_forever, daemon=True).start()
pool = urllib3.HTTPConnectionPool("127.0.0.1", server.server_port)


def show(case, *arguments, **options):
    try:
        print(f"{case}: {pool.urlopen('GET', '/', None, *arguments, **options).status}")
    except TypeError:
        print(f"{case}: TypeError")


show("plain, by position", {"A": "b"})
URLLib3Instrumentor().instrument()
show("instrumented, by keyword", headers={"A": "b"})
show("instrumented, by position", {"A": "b"})
PYTHON
diff - seen <<'EXPECTED'
plain, by position: 501
instrumented, by keyword: 501
instrumented, by position: TypeError
EXPECTED
