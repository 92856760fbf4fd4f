"""Services: instances that are registered while they are alive."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import KeptLease, LeaseCalls, starting
from raftkv.client.encoding import Key, key_text, name_path, read_field
from raftkv.client.http.caller import Caller, Calls
from raftkv.client.http.streams import follow
from raftkv.client.requests import Request, json_request
from raftkv.client.results import Instance, read
from raftkv.client.tasks import Background
from raftkv.errors import RaftkvError

_PATH = "/v1/services"
_PAUSE_S = 0.2


class ServiceCalls(Calls):
    async def services(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """Names of services with at least one live instance."""
        document = await self._look(_PATH, timeout=timeout)
        return tuple(key_text(read_field(each, "name")) for each in document["services"])

    async def instances(self, service: str, *, timeout: Duration | None = None) -> tuple[Instance, ...]:
        """The live instances of a service."""
        document = await self._look(name_path(_PATH, service), timeout=timeout)
        return tuple(_instance(service, each) for each in document["instances"])

    async def follow_instances(self, service: str) -> AsyncGenerator[tuple[Instance, ...]]:
        """The live instances now, and again after each change. Endless."""
        path, query = name_path(_PATH, service), (("watch", "true"),)
        async with aclosing(follow(self._caller, path, query, has_ids=False)) as groups:
            async for group in groups:
                for event in group.events:
                    if "instances" in event.data:
                        yield tuple(_instance(service, each) for each in event.data["instances"])

    def register(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        ttl: Duration = 10.0,
        meta: Mapping[str, Any] | None = None,
    ) -> Registration:
        """``async with client.register("web", "10.0.0.7:80")``: registered in the block. If the process dies,
        the instance is removed after ``ttl``. ``id``: of the instance; random if not given.
        """
        named = id or secrets.token_hex(8)
        return Registration(self._caller, service, address, id=named, ttl=ttl, meta=dict(meta or {}))

    async def deregister(self, service: str, id: str, *, timeout: Duration | None = None) -> bool:
        """Returns whether the instance existed."""
        request = Request("DELETE", name_path(_PATH, service, id), is_write=True)
        return bool((await self._json(request, timeout))["deleted"])


def _instance(service: str, document: Mapping[str, Any]) -> Instance:
    return read(Instance, {**document, "meta": document.get("meta") or {}}, service=service)


def registration(service: Key, document: Mapping[str, Any]) -> Request:
    """NB: without an idempotency key: registering an id again replaces it."""
    return json_request("POST", name_path(_PATH, service), document)


class Registration(Background):
    """Keeps an instance registered. If its lease is lost, it is registered again with a new one."""

    def __init__(
        self,
        caller: Caller,
        service: str,
        address: str,
        *,
        id: str,
        ttl: Duration,
        meta: dict[str, Any],
    ) -> None:
        self.service = service
        self.address = address
        self.id = id
        self.meta = meta
        self._caller = caller
        self._ttl = ttl
        self._kept: KeptLease | None = None

    @property
    def listed(self) -> bool:
        """Whether it is registered, as far as this process can know."""
        return self._kept is not None and not self._kept.lost

    async def start(self) -> None:
        """Register it. Raises ``RaftkvError``."""
        await self._register()
        self._task = asyncio.create_task(self._stay())

    async def stop(self) -> None:
        """Remove it."""
        await super().stop()
        kept, self._kept = self._kept, None
        if kept is not None:
            await kept.stop()

    async def _register(self) -> None:
        kept = KeptLease(LeaseCalls(self._caller), self._ttl, self.service)
        async with starting(kept):
            document = {"id": self.id, "address": self.address, "lease": kept.id, "meta": self.meta}
            await self._caller.call(registration(self.service, document))
        self._kept = kept

    async def _stay(self) -> None:
        while self._kept is not None:
            await self._kept.wait_lost()
            while not self.listed:
                try:
                    await self._kept.stop()
                    await self._register()
                except RaftkvError:
                    await asyncio.sleep(_PAUSE_S)
