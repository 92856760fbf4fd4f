"""Files and settings for running the examples behind real web servers."""

import os
import sys
from pathlib import Path

from tools.harness.pages import ROOT
from tools.harness.waiting import DEADLINE_S

DJANGO_APP = ROOT / "tools/e2e/clients/django_app.py"
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
# Timeouts that even a busy machine won't exceed. Tests expire leases with ``ExampleSite.expire_leases``.
TIMEOUT_REPLACEMENTS = {
    "Client()": f"Client(timeout={DEADLINE_S})",
    "ttl=5": 'ttl="1h"',
    "wait=20": 'wait="1h", ttl="1h"',
}
NGINX_MAIN = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
    include site.conf;
}
"""


def read_with_long_timeouts(example: Path) -> str:
    """Return the example's source with longer timeouts and TTLs."""
    text = example.read_text()
    for original, replacement in TIMEOUT_REPLACEMENTS.items():
        text = text.replace(original, replacement)
    return text
