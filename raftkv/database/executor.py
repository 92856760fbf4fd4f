"""What the parts of a database, such as its accounts and locks, need of it in order to write."""

from __future__ import annotations

from typing import Any, Protocol

from raftkv.database.node_interface import NodeInterface
from raftkv.state_machine.commands.commands import UserCommand
from raftkv.state_machine.store.fair_share import NO_USER


class CommandExecutor(Protocol):
    """Applies commands without checking permissions. ``NodeDatabase`` implements it."""

    @property
    def service(self) -> NodeInterface:
        """The node that the executor runs on."""
        ...

    async def execute(
        self,
        command: UserCommand,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        adds_bytes: int = 0,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply a command, and return the state machine's result, such as a ``PutResult`` for a ``Put``.

        ``adds_bytes`` is the size of the keys and values that the command may store; for a ``Put``, it is
        computed here. ``fingerprint`` is the ``compute_fingerprint`` the request. Give it if the command is only a
        part of the request, or differs between retries.

        Raises:

        - ``ShardMoved`` or ``CrossShard`` unless all of the command is for one shard of this group;
        - ``WorkBudgetExceeded`` if it deletes more keys than one request can;
        - ``QuotaExceeded``, ``DiskFull`` or ``Overloaded`` if there is no room for it;
        - ``TooManyLeases`` if its keys with a TTL would need the reserved leases;
        - ``IdempotencyKeyReused`` if ``idempotency_key`` belongs to another request;
        - as ``NodeInterface.propose``, which includes what the state machine rejects (``rejections``).
        """
        ...

    def has_applied(self, idempotency_key: str | None, user: str = NO_USER) -> bool:
        """Whether this node has applied a write with this key, and remembers it."""
        ...
