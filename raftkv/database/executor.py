"""What the parts of a database, such as its accounts and locks, need of it in order to write."""

from __future__ import annotations

from typing import Any, Protocol

from raftkv.database.node_interface import NodeInterface
from raftkv.kv.commands.commands import UserCommand
from raftkv.kv.store.fair_share import NO_USER


class Executor(Protocol):
    """Applies commands. The methods are those of ``Database``, which documents them."""

    @property
    def service(self) -> NodeInterface: ...

    async def execute(
        self,
        command: UserCommand,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        feature: str | None = None,
        adds_bytes: int = 0,
        fingerprint: bytes | None = None,
    ) -> Any: ...

    def has_applied(self, idempotency_key: str | None, user: str = NO_USER) -> bool: ...
