"""The builder of ``AsyncClient.txn``."""

from raftkv.base.durations import Duration
from raftkv.client.operations import BaseTxnBuilder
from raftkv.client.requests import ReplicationLevel
from raftkv.client.results import TxnResult
from raftkv.client.transact.protocol import ClientProtocol


class AsyncTxnBuilder(BaseTxnBuilder):
    """A transaction builder, returned by ``AsyncClient.txn``."""

    def __init__(self, client: ClientProtocol) -> None:
        super().__init__()
        self._client = client

    async def commit(
        self,
        *,
        replicated: ReplicationLevel = "majority",
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        """Apply the transaction, as the client's ``commit`` does.

        Args:
            replicated: With ``all``, return only when every member has applied the write, so that stale reads
                on any member see it. See docs/guide/consistency.md.
            idempotency_key: Up to 256 ASCII characters. Calls with the same idempotency key are applied only
                once within an hour. The default covers only this call's retries.
            timeout: The time limit in seconds, including retries. Defaults to the client's timeout.

        Returns:
            Whether the conditions held, and the results of the branch that was applied.

        Raises:
            RaftkvError: The transaction failed, for one of the reasons that the client's ``commit`` lists.
        """
        return await self._client.commit(
            self.txn, replicated=replicated, idempotency_key=idempotency_key, timeout=timeout
        )
