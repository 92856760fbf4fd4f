"""The network transport between nodes (``docs/internals/protocol.md``).

Each pair of nodes has three *links* in each direction: a main link, a bulk link for large messages, and a
heartbeat link for copies of heartbeats and their replies. A link is an HTTP connection that is upgraded to a
WebSocket. Other packages use ``network.PeerNetwork``, whose main parts are:

- ``hello``: the handshake, which decides which nodes may connect.
- ``queue``: the send queue for a peer.
- ``link``: outgoing links.
- ``listener``: incoming links.
- ``peers``: per-peer state, and the detection of lost peers.
"""
