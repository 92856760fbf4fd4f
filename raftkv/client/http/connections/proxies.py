"""Proxy selection from the environment variables ``HTTP_PROXY``, ``HTTPS_PROXY`` and ``NO_PROXY``.

The standard library's implementation isn't used, because it doesn't support networks in ``NO_PROXY``, and
because on macOS it queries the system configuration, which isn't safe after a fork.
"""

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
    """An HTTP proxy. Its credentials are in ``headers`` instead of ``url``, so the URL is safe to log."""

    url: str
    headers: Mapping[str, str]


def find_proxy(endpoint: str) -> Proxy | None:
    """Return the proxy for an endpoint, or None to connect directly.

    Raises ``BadEndpoint`` if the proxy setting is invalid.
    """
    target = urlsplit(endpoint)
    host = (target.hostname or "").removesuffix(".")
    variable = f"{target.scheme}_proxy"
    setting = _read_proxy_env(variable)
    if not setting or _is_local(host):
        return None
    port = target.port or _DEFAULT_PORTS[target.scheme]
    no_proxy_entries = _read_proxy_env("no_proxy").lower().replace(",", " ").split()
    if any(_matches_no_proxy(entry, host, port) for entry in no_proxy_entries):
        return None
    try:
        return _parse_proxy_url(setting)
    except ValueError:
        # The message must not include the setting, which may contain a password.
        advice = f"set it to http://host:port, or add {host} to NO_PROXY"
        raise BadEndpoint(f"the proxy in {variable.upper()} can't be used: {advice}") from None


def translate_proxy_connect_error(proxy: Proxy | None, error: BaseException) -> RequestNotSent:
    """Translate an error like ``translate_connect_error``, and name the proxy unless it is a TLS error."""
    failure = translate_connect_error(error)
    if proxy is None or isinstance(failure, TlsHandshakeFailed):
        return failure
    return type(failure)(f"through the proxy {proxy.url}: {failure}")


def _read_proxy_env(name: str) -> str:
    """Read an environment variable by its lowercase name, falling back to uppercase.

    Under CGI, ``HTTP_PROXY`` is ignored, because any remote client can set it by sending a ``Proxy`` header.
    """
    is_forgeable = name == "http_proxy" and "REQUEST_METHOD" in os.environ
    return os.environ.get(name, "" if is_forgeable else os.environ.get(name.upper(), "")).strip()


def _parse_proxy_url(setting: str) -> Proxy:
    parts = urlsplit(setting if "://" in setting else f"http://{setting}")
    # An "@" after the host belongs to a password that wasn't percent-encoded.
    has_unescaped_password = "@" in parts.path + parts.query + parts.fragment
    if parts.scheme != "http" or not parts.hostname or parts.port == 0 or has_unescaped_password:
        raise ValueError
    url = f"http://{parts.netloc.rpartition('@')[2]}"
    if parts.username is None:
        return Proxy(url, {})
    credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return Proxy(url, {"Proxy-Authorization": f"Basic {base64.b64encode(credentials).decode()}"})


def _is_local(host: str) -> bool:
    """Return whether the host refers to this machine. A proxy would resolve such a host to itself."""
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host}".endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def _matches_no_proxy(entry: str, host: str, port: int) -> bool:
    """Return whether a ``NO_PROXY`` entry matches the host and port."""
    # The entry has a port: "host:80" or "[::1]:80". A bare IPv6 address has several colons.
    if entry.count(":") == 1 or "]:" in entry:
        entry, _, entry_port = entry.rpartition(":")
        if entry_port != str(port):
            return False
    if entry == "*":
        return True
    try:
        address = ip_address(host)
    except ValueError:
        # A host name matches the entry's domain and its subdomains.
        return f".{host}".endswith(f".{entry.removeprefix('*').strip('.')}")
    try:
        return address in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
