"""Sends REST requests over a WebSocket, where a request and its response form a *call*.

``dispatcher`` decides when to use a WebSocket, and ``protocol`` encodes the messages. The I/O is in
``blocking_websockets`` for ``Client``, and in ``loop_websockets`` for ``AsyncClient``.
"""
