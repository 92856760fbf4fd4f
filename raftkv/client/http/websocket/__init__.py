"""Calls over a WebSocket. ``socket_calls`` has the rules, and each client has its own kind of sockets."""
