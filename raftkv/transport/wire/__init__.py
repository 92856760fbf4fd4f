"""The wire format between nodes: MessagePack frames with envelopes, hellos and status reports
(``docs/internals/protocol.md``).

Pure functions that convert values to bytes and back. This package doesn't know sockets, clocks, disks, or the
meaning of commands: the data of entries and proposed batches is opaque.
"""
