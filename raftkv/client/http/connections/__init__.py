"""Opening connections to nodes, for both transports and the WebSockets."""
