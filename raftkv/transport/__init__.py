"""The connections to peers: one HTTP connection in each direction per pair, upgraded to a WebSocket
(``docs/internals/protocol.md``).

``network.PeerNetwork`` is the interface for other packages. Its parts: ``hello`` (which nodes may connect),
``queue`` (messages waiting for a peer), ``link`` (outgoing), ``listener`` (incoming), and ``peers`` (what is
known of each peer, and when it counts as lost).
"""
