"""Services: instances that are registered while they are alive."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from functools import cached_property
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease, LeaseCalls, starting
from raftkv.client.encoding import Key, name_path
from raftkv.client.http.caller import Caller
from raftkv.client.requests import Request, json_request
from raftkv.client.results import Document, Instance, Listing, read
from raftkv.client.runtime.background import Background
from raftkv.errors import RaftkvError

SERVICES = "/v1/services"


def read_instances(service: str, document: Document) -> Listing[Instance]:
    found = (
        read(Instance, each, service=service, meta=each.get("meta") or {}) for each in document["instances"]
    )
    return Listing(found, document)


def registration(service: Key, document: Mapping[str, Any]) -> Request:
    """Builds the request that registers an instance.

    It needs no idempotency key, because registering an id again replaces the instance.
    """
    return json_request("POST", name_path(SERVICES, service), document)


class AsyncRegistration(Background):
    """Keeps an instance of a service registered. Get one from the client's ``register``.

    If its lease is lost, the instance is registered again with a new one.
    """

    def __init__(
        self,
        caller: Caller,
        calls: LeaseCalls,
        service: str,
        address: str,
        *,
        id: str | None,
        ttl: Duration,
        meta: dict[str, Any],
    ) -> None:
        super().__init__(caller.runtime)
        self.service = service
        self.address = address
        self._given_id = id
        self.meta = meta
        self._caller = caller
        self._calls = calls
        self._ttl = ttl
        self._kept: AsyncKeptLease | None = None

    @cached_property
    def id(self) -> str:
        """The id of the instance. A random one is drawn at its first use, so forked workers get their own."""
        return self._given_id or secrets.token_hex(8)

    @property
    def listed(self) -> bool:
        """Whether the instance is registered, as far as this process can know."""
        kept = self._kept
        return kept is not None and not kept.lost

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Register the instance and keep it registered, as the beginning of its block does.

        Args:
            timeout: The time limit of each request, in seconds. None means the client's.

        Raises:
            TooCostly: The service has too many instances, or too much data.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        await self._register(timeout)
        self._task = self._runtime.spawn(self._stay_registered())

    async def stop(self, *, timeout: Duration | None = None) -> None:
        """Remove the instance. If no node responds, it is removed after its TTL.

        Args:
            timeout: The time limit in seconds. None means the TTL.
        """
        await self._runtime.shield(self._remove(timeout))

    async def _remove(self, timeout: Duration | None) -> None:
        await super().stop()
        kept, self._kept = self._kept, None
        if kept is not None:
            await kept.stop(timeout=timeout)

    async def _register(self, timeout: Duration | None = None) -> None:
        kept = AsyncKeptLease(self._runtime, self._calls, self._ttl, self.service)
        async with starting(kept, timeout):
            document = {"id": self.id, "address": self.address, "lease": kept.id, "meta": self.meta}
            await self._caller.call(registration(self.service, document), timeout)
        self._kept = kept

    async def _stay_registered(self) -> None:
        with self._caller.setbacks_of(f"the instance {self.id!r} of {self.service!r}") as setbacks:
            while self._kept is not None:
                await self._kept.wait_lost()
                while not self.listed:
                    try:
                        await self._kept.stop()
                        await self._register()
                    except RaftkvError as error:
                        await self._runtime.sleep(setbacks.note(error))
                setbacks.succeeded()
