"""Which proxy the environment names for an endpoint.

The standard library isn't used: its ``NO_PROXY`` knows no networks, and on macOS it asks the system, which
isn't safe after a fork.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Mapping
from ipaddress import ip_address, ip_network
from typing import NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from raftkv.client.http.transport import (
    BadEndpoint,
    RequestNotSent,
    TlsHandshakeFailed,
    translate_connect_error,
)

_DEFAULT_PORTS = {"http": 80, "https": 443}


class Proxy(NamedTuple):
    """An HTTP proxy. Its credentials are in ``headers`` and not in ``url``, so the URL may be shown."""

    url: str
    headers: Mapping[str, str]


def find_proxy(endpoint: str) -> Proxy | None:
    """Returns the proxy for an endpoint, or None to connect directly.

    Raises ``RequestNotSent`` if the proxy's setting is invalid.
    """
    target = urlsplit(endpoint)
    host = (target.hostname or "").removesuffix(".")
    name = f"{target.scheme}_proxy"
    setting = _read_proxy_env(name)
    if not setting or _is_local(host):
        return None
    port = target.port or _DEFAULT_PORTS[target.scheme]
    if any(
        _matches_no_proxy(each, host, port)
        for each in _read_proxy_env("no_proxy").lower().replace(",", " ").split()
    ):
        return None
    try:
        return _parse_proxy_url(setting)
    except ValueError:
        # NB: The message must not show the setting, which may contain a password.
        advice = f"set it to http://host:port, or add {host} to NO_PROXY"
        raise BadEndpoint(f"the proxy in {name.upper()} can't be used: {advice}") from None


def translate_proxy_connect_error(proxy: Proxy | None, error: BaseException) -> RequestNotSent:
    """Like ``translate_connect_error``, but names the proxy."""
    failure = translate_connect_error(error)
    if proxy is None or isinstance(failure, TlsHandshakeFailed):
        return failure
    return type(failure)(f"through the proxy {proxy.url}: {failure}")


def _read_proxy_env(name: str) -> str:
    """Reads an environment variable, in lower or upper case.

    Under CGI, ``HTTP_PROXY`` is ignored, because any sender of a request can set it with the header
    ``Proxy``.
    """
    is_forgeable = name == "http_proxy" and "REQUEST_METHOD" in os.environ
    return os.environ.get(name, "" if is_forgeable else os.environ.get(name.upper(), "")).strip()


def _parse_proxy_url(setting: str) -> Proxy:
    parts = urlsplit(setting if "://" in setting else f"http://{setting}")
    # An "@" after the host belongs to a password that wasn't percent-encoded.
    has_bare_password = "@" in parts.path + parts.query + parts.fragment
    if parts.scheme != "http" or not parts.hostname or parts.port == 0 or has_bare_password:
        raise ValueError
    url = f"http://{parts.netloc.rpartition('@')[2]}"
    if parts.username is None:
        return Proxy(url, {})
    pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return Proxy(url, {"Proxy-Authorization": f"Basic {base64.b64encode(pair).decode()}"})


def _is_local(host: str) -> bool:
    """Whether the host is this machine. For such a host, a proxy would connect to its own machine."""
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host}".endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def _matches_no_proxy(entry: str, host: str, port: int) -> bool:
    """Whether an entry of ``NO_PROXY`` includes the endpoint."""
    if entry.count(":") == 1 or "]:" in entry:
        entry, _, only_port = entry.rpartition(":")
        if only_port != str(port):
            return False
    if entry == "*":
        return True
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host}".endswith(f".{entry.removeprefix('*').strip('.')}")
    try:
        return address in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
