"""The blocking versions of ``client.txn()``, and of the object that the function of ``transact`` gets."""

from datetime import datetime

from raftkv.base.durations import Duration
from raftkv.client.encoding import Data
from raftkv.client.operations import BaseTxnBuilder
from raftkv.client.requests import ReplicationLevel
from raftkv.client.results import TxnResult
from raftkv.client.sync.runner import CoroutineRunner
from raftkv.client.sync.wrapper import BlockingWrapper, make_blocking
from raftkv.client.transact.builder import AsyncTxnBuilder
from raftkv.client.transact.transaction import AsyncTransaction
lazy from raftkv.client.sync.recipes import Job, Queue


class Transaction(BlockingWrapper[AsyncTransaction]):
    """The reads and writes of one run of the function that was passed to ``Client.transact``.

    It isn't thread-safe. Only reads are sent before the function has returned.
    """

    get = make_blocking(AsyncTransaction.get)
    get_many = make_blocking(AsyncTransaction.get_many)
    scan = make_blocking(AsyncTransaction.scan)
    put = make_blocking(AsyncTransaction.put)
    delete = make_blocking(AsyncTransaction.delete)
    increment = make_blocking(AsyncTransaction.increment)
    require = make_blocking(AsyncTransaction.require)

    def enqueue(
        self,
        queue: Queue | str,
        value: Data,
        *,
        id: str | None = None,
        delay: Duration | None = 0,
        at: datetime | None = None,
        priority: int = 0,
    ) -> str:
        inner = queue if isinstance(queue, str) else queue._inner
        return self._inner.enqueue(inner, value, id=id, delay=delay, at=at, priority=priority)

    enqueue.__doc__ = AsyncTransaction.enqueue.__doc__

    def ack(self, job: Job) -> None:
        self._inner.ack(job._inner)

    ack.__doc__ = AsyncTransaction.ack.__doc__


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
