"""The optimistic transactions of ``transact`` and ``update``, and the builder of ``txn``.

The logic of an optimistic transaction is a function of the application. Its ``writes`` and ``jobs`` are
buffered, and committed with one request, on the condition that its ``reads`` are still current.
"""
