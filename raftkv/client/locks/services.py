"""Service registration: keeps an instance listed for service discovery while its process is alive."""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.calls.leases import AsyncKeptLease, LeaseClientProtocol, start_lease_and_stop_on_error
from raftkv.client.encoding import Key, build_path
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.logs import logger
from raftkv.client.requests import Request, build_json_request
from raftkv.client.results import Document, Instance, LeaseInfo, Listing, parse_dataclass
from raftkv.client.retry_state import RetryState
from raftkv.client.runtime.background import BackgroundService
from raftkv.errors import ConditionFailed, RaftkvError

SERVICES_PATH = "/v1/services"


def parse_instances(service: str, document: Document) -> Listing[Instance]:
    instances = (
        parse_dataclass(Instance, instance, service=service, meta=instance.get("meta") or {})
        for instance in document["instances"]
    )
    return Listing(instances, document)


def build_register_request(service: Key, document: Mapping[str, Any]) -> Request:
    """Build the request that registers an instance.

    It needs no idempotency key, because registering an id again replaces the instance.
    """
    return build_json_request("POST", build_path(SERVICES_PATH, service), document)


class InstanceRegistrar:
    """Creates an instance's entry in a service's list of instances, and recreates it if necessary.

    An entry goes *missing* if someone removes it, or replaces it by registering the same id. After a lease
    renewal has revealed this, the instance is registered again as soon as its id is free.

    This object outlives the instance's leases, so that an instance that knows it was replaced doesn't
    overwrite its replacement when it gets a new lease.
    """

    def __init__(self, executor: RequestExecutor, service: str) -> None:
        self._executor = executor
        self._service = service
        self.is_entry_missing = False
        # The revision of the latest registration, or 0 before the first.
        self.revision = 0

    async def register(
        self, lease: AsyncKeptLease, instance: Mapping[str, Any], timeout: Duration | None = None
    ) -> None:
        """Register ``instance`` (id, address and meta), and check its entry at each renewal of ``lease``.

        The lease must be started, and must not be used for any other instance or lock.
        """
        document = {**instance, "lease": lease.id}
        if self.is_entry_missing:
            await self._register_if_id_free(document, timeout)
        else:
            await self._send_registration(document, timeout)
        description = f"the instance {instance['id']!r} of {self._service!r}"
        retry_state = self._executor.new_retry_state(description)
        # When the lease's renewal task ends, stop reporting this entry's last error.
        assert lease._task is not None
        lease._task.add_done_callback(lambda _: retry_state.clear())
        lease._on_renewal = partial(self._reregister_if_missing, document, retry_state)

    async def _reregister_if_missing(
        self, document: Document, retry_state: RetryState, renewal: LeaseInfo
    ) -> None:
        """Register the instance again if ``renewal`` shows that its entry is gone.

        ``renewal.fencing_tokens`` has one token per entry that is attached to the lease, so it is empty if
        this entry is gone. It is None if the node can't tell, for example while the lease's shard is moving.
        """
        if renewal.fencing_tokens is None:
            return
        if renewal.fencing_tokens:
            self.is_entry_missing = False
            retry_state.record_success()
            return
        if not self.is_entry_missing:
            logger.warning(
                "Registering %s again once its id is free: it was removed or replaced",
                retry_state.description,
            )
            self.is_entry_missing = True
        try:
            # Limit the request to a third of the TTL, to leave time for the next renewal, which tries again.
            await self._register_if_id_free(document, timeout=renewal.ttl_s / 3)
        except RaftkvError as error:
            retry_state.record_failure(error)
        except RuntimeError:
            # The client was closed, which the next renewal reports.
            return
        else:
            retry_state.record_success()

    async def _register_if_id_free(self, document: Document, timeout: Duration | None) -> None:
        with suppress(ConditionFailed):
            await self._send_registration({**document, "if_absent": True}, timeout)
            self.is_entry_missing = False

    async def _send_registration(self, document: Document, timeout: Duration | None) -> None:
        response = await self._executor.call(build_register_request(self._service, document), timeout)
        self.revision = response.json()["revision"]


class AsyncRegistration(BackgroundService):
    """Keeps an instance of a service registered. Get one from the client's ``register``.

    If its lease is lost, the instance is registered again with a new one. If it is removed or replaced, it is
    registered again once its id is free.
    """

    def __init__(
        self,
        executor: RequestExecutor,
        lease_client: LeaseClientProtocol,
        service: str,
        address: str,
        *,
        id: str | None,
        ttl: Duration,
        meta: dict[str, Any],
    ) -> None:
        super().__init__(executor.runtime)
        self.service = service
        self.address = address
        self._configured_id = id
        self.meta = meta
        self._executor = executor
        self._lease_client = lease_client
        self._ttl = ttl
        self._registrar = InstanceRegistrar(executor, service)
        self._kept_lease: AsyncKeptLease | None = None

    @cached_property
    def id(self) -> str:
        """The instance id. A random id is generated on first use, so that forked workers get their own."""
        return self._configured_id or secrets.token_hex(8)

    @property
    def listed(self) -> bool:
        """Whether the instance is registered, as far as this process can know."""
        lease = self._kept_lease
        return lease is not None and not lease.lost and not self._registrar.is_entry_missing

    async def start(self, *, timeout: Duration | None = None) -> None:
        """Register the instance and keep it registered. Entering its block calls this.

        Args:
            timeout: The time limit of each request, in seconds. Defaults to the client's timeout.

        Raises:
            WorkBudgetExceeded: The service has too many instances, or too much data.
            RaftkvError: The cluster was unavailable until the timeout, or it rejected the request.
        """
        self._registrar = InstanceRegistrar(self._executor, self.service)
        await self._register_with_new_lease(timeout)
        self._task = self._runtime.spawn(self._maintain_registration())

    async def stop(self, *, timeout: Duration | None = None) -> None:
        """Remove the instance. If no node responds, it is removed after its TTL.

        Args:
            timeout: The time limit in seconds. None means the TTL.
        """
        await self._runtime.shield(self._deregister(timeout))

    async def _deregister(self, timeout: Duration | None) -> None:
        await super().stop()
        lease, self._kept_lease = self._kept_lease, None
        if lease is not None:
            await lease.stop(timeout=timeout)

    async def _register_with_new_lease(self, timeout: Duration | None = None) -> None:
        lease = AsyncKeptLease(self._runtime, self._lease_client, self._ttl, key=self.service)
        async with start_lease_and_stop_on_error(lease, timeout):
            instance = {"id": self.id, "address": self.address, "meta": self.meta}
            await self._registrar.register(lease, instance, timeout)
        self._kept_lease = lease

    async def _maintain_registration(self) -> None:
        """Register the instance with a new lease whenever the current lease is lost."""
        with self._executor.new_retry_state(f"the instance {self.id!r} of {self.service!r}") as retry_state:
            while self._kept_lease is not None:
                await self._kept_lease.wait_lost()
                while self._kept_lease.lost:
                    try:
                        await self._kept_lease.stop()
                        await self._register_with_new_lease()
                    except RaftkvError as error:
                        backoff_s = retry_state.record_failure(error)
                        await self._runtime.sleep(backoff_s)
                retry_state.record_success()
