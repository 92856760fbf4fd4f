"""The network transport between nodes (``docs/internals/protocol.md``).

Each pair of nodes has two *links* in each direction: a main link, and a bulk link for large messages. A link
is an HTTP connection that is upgraded to a WebSocket. Other packages use ``network.PeerNetwork``, whose main
parts are:

- ``hello``: the handshake, which decides which nodes may connect.
- ``queue``: the send queue for a peer.
- ``link``: outgoing links.
- ``listener``: incoming links.
- ``peers``: per-peer state, and the detection of lost peers.
"""
