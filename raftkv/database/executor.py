"""The interface through which database components, such as accounts and locks, execute writes."""

from typing import Any, Protocol

from raftkv.database.node_interface import NodeInterface
from raftkv.state_machine.commands.commands import RequestCommand
from raftkv.state_machine.store.fair_share import NO_USER


class CommandExecutor(Protocol):
    """Applies commands without checking permissions. ``NodeDatabase`` implements it."""

    @property
    def node_interface(self) -> NodeInterface:
        """The node that the executor runs on."""
        ...

    async def execute(
        self,
        command: RequestCommand,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        adds_bytes: int = 0,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply a command, and return the state machine's result, such as a ``PutResult`` for a ``Put``.

        ``adds_bytes`` is the size of the keys and values that the command may store; for a ``Put``, it is
        computed automatically. ``fingerprint`` identifies the request (see ``compute_request_fingerprint``).
        Pass it if the command is only a part of the request, or differs between retries.

        Raises:

        - ``ShardMoved`` or ``CrossShard`` unless the whole command targets one shard of this group;
        - ``WorkBudgetExceeded`` if it deletes too many keys for one request;
        - ``QuotaExceeded``, ``DiskFull`` or ``Overloaded`` if there is no capacity for its data;
        - ``IdempotencyKeyReused`` if ``idempotency_key`` belongs to another request;
        - the errors of ``NodeInterface.propose``, including state machine rejections (``rejections.py``).
        """
        ...

    def has_applied(self, idempotency_key: str | None, user: str = NO_USER) -> bool:
        """Return whether this node has applied a write with this key, and still has a record of it."""
        ...
