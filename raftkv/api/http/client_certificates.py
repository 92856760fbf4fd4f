"""``--client-cert-auth``: only clients with a certificate of the CA are served, and health probes.

TLS verifies each certificate that a client shows. It doesn't demand one, because the probes of Kubernetes and
of load balancers have none. So each front end rejects the requests of a connection without one, before it
looks at any other credentials.
"""

from __future__ import annotations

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
    """Whether the client has presented a certificate. ``transport`` is None if the client is gone."""
    return transport is not None and bool(transport.get_extra_info("peercert"))


def is_health_probe(http: web.BaseRequest) -> bool:
    # HAProxy checks health with OPTIONS.
    if http.method == "OPTIONS":
        return http.rel_url.raw_path in ("/", "*")
    return http.method in ("GET", "HEAD") and _HEALTH_PATH.fullmatch(http.rel_url.raw_path) is not None


def certificate_required_error() -> Unauthenticated:
    error = Unauthenticated(CERTIFICATE_REQUIRED)

    # A Basic challenge would make browsers ask for a password.
    error.headers["WWW-Authenticate"] = 'Bearer realm="raftkv"'
    return error
