"""Services: instances that are registered while they are alive."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any, Unpack

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease, LeaseCalls, starting
from raftkv.client.encoding import Key, duration_text, key_text, name_path, read_field
from raftkv.client.http.caller import Caller, Calls
from raftkv.client.http.streams import StreamOptions, follow
from raftkv.client.requests import Request, json_request
from raftkv.client.results import DeleteResult, Document, Instance, Listing, read
from raftkv.client.runtime.background import Background
from raftkv.errors import RaftkvError

_PATH = "/v1/services"
_PAUSE_S = 0.2


class ServiceCalls(Calls):
    async def services(self, *, timeout: Duration | None = None) -> Listing[str]:
        """List the services that have at least one live instance.

        Args:
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The names of the services.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        document = await self._look(_PATH, timeout=timeout)
        return Listing((key_text(read_field(each, "name")) for each in document["services"]), document)

    async def instances(self, service: str, *, timeout: Duration | None = None) -> Listing[Instance]:
        """List the live instances of a service.

        Args:
            service: The name of the service.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            The instances. For an unknown service, there are none.

        Raises:
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        document = await self._look(name_path(_PATH, service), timeout=timeout)
        return _instances(service, document)

    async def follow_instances(
        self, service: str, **options: Unpack[StreamOptions]
    ) -> AsyncGenerator[Listing[Instance]]:
        """Follow the live instances of a service. The iteration is endless.

        Args:
            service: The name of the service.
            **options: ``patience`` and ``on_moved``, as described in ``StreamOptions``. By default, it looks
                for another node for as long as it takes.

        Yields:
            All instances now, and again after each change.

        Raises:
            RaftkvError: No node accepted the request in time, at first or after a broken connection.
        """
        path, query = name_path(_PATH, service), (("watch", "true"),)
        async with aclosing(follow(self._caller, path, query, has_ids=False, **options)) as groups:
            async for group in groups:
                for event in group.events:
                    if "instances" in event.data:
                        yield _instances(service, event.data)

    def register(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        ttl: Duration = 10.0,
        meta: Mapping[str, Any] | None = None,
    ) -> AsyncRegistration:
        """Prepare the registration of an instance of a service. Use the result as a context manager.

        The instance is listed from the beginning of the block to its end. If its lease is lost in between, it
        is registered again. A service can have about 2,000 instances, with 1 MiB of data together.

        Args:
            service: The name of the service. It can't be empty or contain a NUL character.
            address: Where the instance can be reached, in any format, such as ``10.0.0.7:80``.
            id: The id of the instance, which replaces another with the same id. None means a random one.
            ttl: If this process dies, the instance is removed after this time, in seconds. The minimum is
                0.1.
            meta: Any data about the instance that can be encoded as JSON.

        Returns:
            The registration, which isn't made yet.
        """
        named = id or secrets.token_hex(8)
        return AsyncRegistration(self._caller, service, address, id=named, ttl=ttl, meta=dict(meta or {}))

    async def add_instance(
        self,
        service: str,
        address: str,
        *,
        id: str | None = None,
        meta: Any = None,
        lease: int | None = None,
        ttl: Duration = 10.0,
        timeout: Duration | None = None,
    ) -> Instance:
        """Register an instance once. Unlike ``register``, this doesn't renew its lease.

        Args:
            service: The name of the service.
            address: Where the instance can be reached, in any format.
            id: The id of the instance, which replaces another with the same id. None means a random one.
            meta: Any data about the instance that can be encoded as JSON.
            lease: The lease with which the instance ends. None means a new one.
            ttl: The TTL of that new lease, in seconds.
            timeout: The time limit in seconds. None means the client's.

        Returns:
            The instance, with its lease.

        Raises:
            NoSuchLease: The lease has ended.
        """
        lifetime = {"ttl": duration_text(ttl)} if lease is None else {"lease": lease}
        body = {"id": id or secrets.token_hex(8), "address": address, "meta": meta, **lifetime}
        document = await self._json(registration(service, body), timeout)
        return read(Instance, document, service=service, address=address, meta=meta or {})

    async def deregister(self, service: str, id: str, *, timeout: Duration | None = None) -> DeleteResult:
        """Remove an instance of a service.

        Args:
            service: The name of the service.
            id: The id of the instance.
            timeout: The time limit in seconds, for all attempts together. None means the client's.

        Returns:
            A result whose ``deleted`` is 1, or 0 if there was no such instance.

        Raises:
            RaftkvError: The call failed for another reason. Its ``outcome`` says whether it may have been
                applied.
        """
        request = Request("DELETE", name_path(_PATH, service, id), is_write=True)
        return read(DeleteResult, await self._json(request, timeout))


def _instances(service: str, document: Document) -> Listing[Instance]:
    found = (
        read(Instance, each, service=service, meta=each.get("meta") or {}) for each in document["instances"]
    )
    return Listing(found, document)


def registration(service: Key, document: Mapping[str, Any]) -> Request:
    """NB: without an idempotency key: registering an id again replaces it."""
    return json_request("POST", name_path(_PATH, service), document)


class AsyncRegistration(Background):
    """Keeps an instance of a service registered. Get one from the client's ``register``.

    If its lease is lost, the instance is registered again with a new one.
    """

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
        super().__init__(caller.runtime)
        self.service = service
        self.address = address
        self.id = id
        self.meta = meta
        self._caller = caller
        self._ttl = ttl
        self._kept: AsyncKeptLease | None = None

    @property
    def listed(self) -> bool:
        """Whether it is registered, as far as this process can know."""
        kept = self._kept
        return kept is not None and not kept.lost

    async def start(self) -> None:
        """Register the instance and keep it registered, as the beginning of its block does.

        Raises:
            TooCostly: The service has too many instances, or too much data.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        await self._register()
        self._task = self._runtime.spawn(self._stay())

    async def stop(self) -> None:
        """Remove the instance. If no node responds, it is removed after its TTL."""
        await super().stop()
        kept, self._kept = self._kept, None
        if kept is not None:
            await kept.stop()

    async def _register(self) -> None:
        kept = AsyncKeptLease(LeaseCalls(self._caller), self._ttl, self.service)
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
                    await self._runtime.sleep(_PAUSE_S)
