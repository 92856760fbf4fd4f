"""A DNS resolver for aiohttp that tolerates slow and unresponsive name servers.

``getaddrinfo`` can't be cancelled. In the event loop's small thread pool, abandoned lookups would delay all
other lookups, as well as process exit. Therefore:

- Each lookup runs in its own daemon thread. The ``SharedDnsResolver``s of an event loop share one lookup in
  flight per host, port and address family.
- A lookup outlives a caller that times out, and its result is cached for the caller's retry.
- The cache is only used while a new lookup is slow, because a restarted container may have a new address.
"""

import asyncio
import logging
import socket
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import singledispatch
from math import inf
from typing import Any
from weakref import WeakKeyDictionary

from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from raftkv.base.addresses import Address
from raftkv.base.threads import run_in_daemon_thread

# Not structlog, because ``AsyncClient`` uses this module, too.
logger = logging.getLogger(__name__)

# After this time, a lookup counts as slow: it is logged, and callers use the cached addresses.
SLOW_LOOKUP_S = 0.5
CACHE_TTL_S = 300.0
_PREFETCH_TIMEOUT_S = 15.0

# With AI_ADDRCONFIG, Windows can't resolve "localhost" while it is offline.
_GETADDRINFO_FLAGS = 0 if sys.platform == "win32" else socket.AI_ADDRCONFIG


def start_lookup(host: str, port: int, *, family: int = 0, flags: int = 0) -> asyncio.Future[list[Any]]:
    """Run ``socket.getaddrinfo`` for TCP in a daemon thread, and return a future of its result."""
    loop = asyncio.get_running_loop()
    lookup: asyncio.Future[list[Any]] = loop.create_future()

    def copy_result(thread_future: Future[Any]) -> None:
        if lookup.cancelled():
            return
        if (error := thread_future.exception()) is not None:
            lookup.set_exception(error)
        else:
            lookup.set_result(thread_future.result())

    def notify_loop(thread_future: Future[Any]) -> None:
        # The loop may be closed by now, which ``asyncio.wrap_future`` would log as an error.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(copy_result, thread_future)

    thread_future = run_in_daemon_thread(socket.getaddrinfo, host, port, family, socket.SOCK_STREAM, 0, flags)
    thread_future.add_done_callback(notify_loop)
    return lookup


class _CachingHostResolver:
    """Resolves one host and port. It shares the lookup in flight, and caches the previous result."""

    def __init__(self, host: str, port: int, family: int) -> None:
        self._host = host
        self._port = port
        self._family = family
        self._inflight_lookup: asyncio.Future[list[Any]] | None = None
        # The event loop time from which the latest lookup counts as slow.
        self._slow_lookup_deadline_s = inf
        self._cached_addresses: list[Any] = []
        self._expires_at_s = -inf
        self._has_warned = False

    def is_evictable(self, now_s: float) -> bool:
        return self._inflight_lookup is None and now_s >= self._expires_at_s

    async def resolve(self, timeout_s: float | None) -> list[Any]:
        """Return fresh addresses, or the cached ones if the lookup is slow.

        For example, if the lookup in flight started 0.2 s ago, this waits another 0.3 s (until
        ``SLOW_LOOKUP_S``), and then returns the cached addresses. If nothing is cached, it waits for
        ``timeout_s`` instead, and then raises ``socket.gaierror``.
        """
        now_s = asyncio.get_running_loop().time()
        lookup = self._inflight_lookup or self._start_lookup()
        if self._cached_addresses and now_s < self._expires_at_s:
            await asyncio.wait([lookup], timeout=max(0.0, self._slow_lookup_deadline_s - now_s))
            return lookup.result() if lookup.done() else self._cached_addresses
        await asyncio.wait([lookup], timeout=timeout_s)
        if not lookup.done():
            raise socket.gaierror(socket.EAI_AGAIN, "no response from the name server yet")
        return lookup.result()

    def _start_lookup(self) -> asyncio.Future[list[Any]]:
        loop = asyncio.get_running_loop()
        self._inflight_lookup = start_lookup(
            self._host, self._port, family=self._family, flags=_GETADDRINFO_FLAGS
        )
        self._slow_lookup_deadline_s = loop.time() + SLOW_LOOKUP_S
        warning_timer = loop.call_at(self._slow_lookup_deadline_s, self._warn_slow_lookup)
        self._inflight_lookup.add_done_callback(lambda _: warning_timer.cancel())
        self._inflight_lookup.add_done_callback(self._store_result)
        return self._inflight_lookup

    def _warn_slow_lookup(self) -> None:
        if not self._has_warned and self._inflight_lookup is not None and not self._inflight_lookup.done():
            self._has_warned = True
            logger.warning("DNS lookup of %s is slow: check the name servers", self._host)

    def _store_result(self, lookup: asyncio.Future[list[Any]]) -> None:
        now_s = lookup.get_loop().time()
        self._inflight_lookup = None
        self._cached_addresses = [] if lookup.exception() else lookup.result()
        self._expires_at_s = now_s + CACHE_TTL_S
        was_fast = now_s < self._slow_lookup_deadline_s
        if was_fast:
            self._has_warned = False


# One event loop's host resolvers, keyed by (host, port, address family).
_Cache = dict[tuple[str, int, int], _CachingHostResolver]
_caches = WeakKeyDictionary[asyncio.AbstractEventLoop, _Cache]()


def _get_or_create_host_resolver(host: str, port: int, family: int) -> _CachingHostResolver:
    loop = asyncio.get_running_loop()
    cache = _caches.setdefault(loop, {})
    key = (host, port, family)
    if key not in cache:
        _evict_expired_resolvers(cache, loop)
        _drop_closed_loop_caches()
        cache[key] = _CachingHostResolver(host, port, family)
    return cache[key]


def _evict_expired_resolvers(cache: _Cache, loop: asyncio.AbstractEventLoop) -> None:
    expired_keys = [key for key, resolver in cache.items() if resolver.is_evictable(loop.time())]
    for key in expired_keys:
        del cache[key]


def _drop_closed_loop_caches() -> None:
    # An unfinished lookup refers to its loop, so a weak key alone wouldn't free that loop.
    for loop_ref in _caches.keyrefs():
        loop = loop_ref()
        if loop is not None and loop.is_closed():
            _caches.pop(loop, None)


class SharedDnsResolver(AbstractResolver):
    """A resolver that shares its lookups with all others on the same event loop.

    If there is no address after ``timeout_s``, it raises ``socket.gaierror``, and the lookup continues.
    """

    def __init__(self, timeout_s: float | None = None) -> None:
        self._timeout_s = timeout_s

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        addresses = await _get_or_create_host_resolver(host, port, family).resolve(self._timeout_s)
        return [
            ResolveResult(
                hostname=host,
                host=_format_ip_with_zone(*address),
                port=address[1],
                family=address_family,
                proto=protocol,
                flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            )
            for address_family, _, protocol, _, address in addresses
            if address_family == socket.AF_INET or socket.has_ipv6
        ]

    async def close(self) -> None:
        """Do nothing: other resolvers may need the running lookups."""


async def prefetch_addresses(url: str) -> bool:
    """Cache the addresses of ``url``, for a request whose own timeout is too short for a slow lookup.

    Returns whether there is an address after at most 15 s. The request itself reports any error.
    """
    try:
        parsed = URL(url)
        address = Address(parsed.raw_host or "", parsed.port or 0)
        if not address.is_ip:
            await SharedDnsResolver(_PREFETCH_TIMEOUT_S).resolve(address.host, address.port)
    except OSError, ValueError:
        return False
    return True


@singledispatch
async def prefetch_all_addresses(loop: asyncio.AbstractEventLoop, urls: Sequence[str]) -> None:
    """Run ``prefetch_addresses`` for all ``urls`` at once. A loop class without DNS registers its own."""
    await asyncio.gather(*map(prefetch_addresses, urls))


@singledispatch
async def resolve_host(loop: asyncio.AbstractEventLoop, host: str, port: int) -> list[str]:
    """Return the addresses of ``host``. A loop class without DNS registers its own."""
    if Address(host, port).is_ip:
        return [host]
    return [address["host"] for address in await SharedDnsResolver().resolve(host, port)]


def _format_ip_with_zone(ip: str, _port: int, _flow: int = 0, zone: int = 0) -> str:
    """Format the IP address of an unpacked IPv4 or IPv6 socket address."""
    return f"{ip}%{zone}" if zone else ip
