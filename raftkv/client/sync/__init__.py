"""The blocking ``Client``, which runs the coroutines of ``AsyncClient`` without an event loop."""
