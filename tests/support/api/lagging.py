"""A fake node that lags behind its log."""

from contextlib import suppress
from dataclasses import dataclass, field

from raftkv.errors import RaftkvError
from tests.support.api.node import FakeService


@dataclass
class LaggingService(FakeService):
    """A service that applies the commands in ``missed`` only at the next read barrier or proposal."""

    missed: list[bytes] = field(default_factory=list)

    async def _catch_up(self) -> None:
        while self.missed:
            with suppress(RaftkvError):
                await super().propose(self.missed.pop(0))
        self.staleness = 0.0

    async def read_barrier(self, deadline: float, *, by_lease: bool = False) -> None:
        await self._catch_up()

    async def propose(self, command: bytes, deadline: float = 0.0) -> object:
        await self._catch_up()
        return await super().propose(command, deadline)
