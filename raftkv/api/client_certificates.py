"""Helpers for ``--client-cert-auth``, which requires a CA-signed certificate except for health probes.

The TLS layer verifies any certificate that a client presents. It doesn't require one, because Kubernetes and
load balancer probes have none. Instead, the REST API and etcd's API reject requests on a connection without a
certificate, before checking any other credentials.
"""

import re
from typing import Any

from aiohttp import web

from raftkv.errors import Unauthenticated

CERTIFICATE_REQUIRED = (
    "this node requires a client certificate of its CA (--client-cert-auth): use --cert and --cert-key, or "
    "cert= and key= in Python"
)
_HEALTH_PATH = re.compile(r"/health|/livez(/serializable_read)?|/readyz(/\w+)?")


def has_certificate(transport: Any) -> bool:
    """Return whether the client presented a certificate. ``transport`` is None after a disconnect."""
    return transport is not None and bool(transport.get_extra_info("peercert"))


def is_health_probe(request: web.BaseRequest) -> bool:
    # HAProxy checks health with OPTIONS.
    if request.method == "OPTIONS":
        return request.rel_url.raw_path in ("/", "*")
    return request.method in ("GET", "HEAD") and _HEALTH_PATH.fullmatch(request.rel_url.raw_path) is not None


def make_certificate_required_error() -> Unauthenticated:
    error = Unauthenticated(CERTIFICATE_REQUIRED)

    # A Basic challenge would make browsers ask for a password.
    error.headers["WWW-Authenticate"] = 'Bearer realm="raftkv"'
    return error
