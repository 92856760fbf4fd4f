"""Calls over a WebSocket. ``dispatcher`` has the rules, and each client has its own kind of sockets."""
