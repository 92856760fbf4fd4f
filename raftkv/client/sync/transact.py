"""The blocking version of the object that the function of ``transact`` gets."""

from __future__ import annotations

from raftkv.client.sync.wrapper import BlockingWrapper, make_blocking
from raftkv.client.transact import AsyncTransaction


class Transaction(BlockingWrapper[AsyncTransaction]):
    """The reads and writes of one run of the function that was passed to ``Client.transact``.

    It isn't thread-safe. ``put`` and ``delete`` send nothing before the function has returned.
    """

    get = make_blocking(AsyncTransaction.get)
    put = make_blocking(AsyncTransaction.put)
    delete = make_blocking(AsyncTransaction.delete)
