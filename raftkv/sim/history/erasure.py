"""The customers of a history simulation, who store data under a prefix of their own, and are then erased."""

import asyncio
from contextlib import suppress
from itertools import count

from raftkv.consensus.types import InvariantViolation
from raftkv.errors import RaftkvError
from raftkv.sim.history.clients import HistoryCheckingClient
from raftkv.sim.history.groups import CUSTOMERS_PREFIX, HistoryGroupRegistry
from raftkv.sim.history.workload import HistoryWorkload
from raftkv.state_machine.commands.operations import Put

_WRITES_PER_CUSTOMER = 8
# By then, most writes have been applied and archived.
_SETTLE_S = 2.0


class CustomerWorkload:
    """Serves one customer after another. Each has a unique secret in the names and values of its keys."""

    def __init__(
        self, registry: HistoryGroupRegistry, clients: HistoryCheckingClient, workload: HistoryWorkload
    ) -> None:
        self._registry = registry
        self._clients = clients
        self._workload = workload
        self._random = registry.world.random
        # When the last step of each confirmed erasure was requested, by secret.
        self._erased_at_ms: dict[bytes, float] = {}

    async def run(self) -> None:
        for number in count():
            await self.write(number)
            await self.erase(number)

    async def write(self, number: int) -> None:
        prefix, secret = _make_prefix_and_secret(number)
        keys = [prefix + secret, prefix + secret + b"/login", b"queues/{" + prefix + secret + b"}/job"]
        self._workload.possibly_erased_keys.update(keys)
        for key in self._random.choices(keys, k=_WRITES_PER_CUSTOMER):
            value = self._workload.next_unique_value() + secret
            self._workload.submit_write(key, Put(key, value, ttl_ms=60_000 * key.endswith(b"/login")))
            await asyncio.sleep(self._random.expovariate(5))
        await asyncio.sleep(_SETTLE_S)

    async def erase(self, number: int) -> None:
        """Repeat the request through random members, until one says that nothing is left."""
        prefix, secret = _make_prefix_and_secret(number)
        has_more = True
        while has_more:
            requested_at_ms = self._registry.world.now_ms
            with suppress(RaftkvError):
                server = self._workload.pick_member()
                has_more = (await self._clients.send_request(server, "POST /v1/erase", {"prefix": prefix}))[
                    "more"
                ]
            await asyncio.sleep(0.2)
        self._erased_at_ms[secret] = requested_at_ms
        self._registry.world.probes["prefix erased"] += 1

    def find_erased_secret(self, data: bytes) -> str | None:
        """Return a secret in ``data`` that was erased, unless a backup or a late put has brought it back."""
        puts = self._registry.customer_put_at_ms.items()
        for secret, erased_at_ms in () if self._registry.has_restored_group else self._erased_at_ms.items():
            if secret in data and all(at_ms < erased_at_ms for key, at_ms in puts if secret in key):
                return secret.decode()
        return None

    def check_archive(self, member: str, data: bytes) -> None:
        if secret := self.find_erased_secret(data):
            raise InvariantViolation(f"history: the archive of {member} has {secret}, erased")


def _make_prefix_and_secret(number: int) -> tuple[bytes, bytes]:
    return CUSTOMERS_PREFIX + b"%d/" % number, b"secret-%03d" % number
