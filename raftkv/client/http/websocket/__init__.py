"""Calls over a WebSocketProtocol. ``dispatcher`` has the rules, and each client has its own kind of sockets."""
