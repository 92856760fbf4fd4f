"""The Python clients: ``AsyncClient`` on aiohttp, and the blocking ``Client`` on urllib3.

Both run the same coroutines, which do no I/O themselves:

- ``requests`` builds requests, ``results`` reads responses, and ``encoding`` has the formats of both.
- ``runtime`` lets coroutines wait and work in the background: on an event loop, or with threads.
- ``http`` chooses the node for each request, retries, and sends it through a transport.
- ``async_client`` has ``AsyncClient``. ``calls`` and ``recipes`` have its groups of calls and their results.
- ``sync`` has their blocking versions. ``base_client`` has what both clients offer without a request.
- ``forks`` says what happens to a client when its process forks.

This package must not know the server. ``Client`` must import neither asyncio nor aiohttp.
"""
