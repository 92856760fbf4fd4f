"""Client runtimes, which provide clocks, waits and background tasks.

``interface`` defines the ``Runtime`` protocol. ``event_loop`` implements it with asyncio, and ``threads``
with blocking calls. ``native_threads`` adds gevent support to ``threads``.
"""
