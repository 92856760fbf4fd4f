"""The blocking versions of ``client.txn()``, and of the object that the function of ``transact`` gets."""

from raftkv.base.durations import Duration
from raftkv.client.operations import BaseTxnBuilder
from raftkv.client.requests import ReplicationLevel
from raftkv.client.results import TxnResult
from raftkv.client.sync.runner import CoroutineRunner
from raftkv.client.sync.wrapper import BlockingWrapper, make_blocking
from raftkv.client.transact import AsyncTransaction, AsyncTxnBuilder


class Transaction(BlockingWrapper[AsyncTransaction]):
    """The reads and writes of one run of the function that was passed to ``Client.transact``.

    It isn't thread-safe. ``put`` and ``delete`` send nothing before the function has returned.
    """

    get = make_blocking(AsyncTransaction.get)
    put = make_blocking(AsyncTransaction.put)
    delete = make_blocking(AsyncTransaction.delete)


class TxnBuilder(BaseTxnBuilder):
    """A transaction that is being built. Get one from ``Client.txn``."""

    def __init__(self, runner: CoroutineRunner, inner: AsyncTxnBuilder) -> None:
        super().__init__()
        self._runner = runner
        self._client = inner._client

    def commit(
        self,
        *,
        replicated: ReplicationLevel = "majority",
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        return self._runner.run(
            self._client.commit(
                self.txn, replicated=replicated, idempotency_key=idempotency_key, timeout=timeout
            )
        )

    commit.__doc__ = AsyncTxnBuilder.commit.__doc__
