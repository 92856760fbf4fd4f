"""The Python clients: ``AsyncClient``, and ``Client``, which is the same without asyncio. The command line is
built on the same modules.

- ``requests`` builds requests, ``results`` reads responses, ``encoding`` has the formats of both.
- ``retries`` chooses the node for each request, and retries. ``streams`` does the same for endless responses.
- ``caller`` sends the requests, over ``connections``: a small HTTP client. ``http1`` has its formats.
- ``blocking_caller`` sends them without asyncio, for the command line.
- ``kv``, ``leases``, ``locks``, ``services``, ``watching``, ``view`` and ``cluster`` are the methods of
  ``AsyncClient``.
- ``sync`` and ``blocking`` make them blocking, on an event loop in a background thread (``loop_thread``).

Must not know the server.
"""
