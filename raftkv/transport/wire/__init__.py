"""The wire format between nodes: MessagePack frames.

A frame carries envelopes (addressed consensus messages), a hello (which opens a connection), or a status
report.

This package only converts values to bytes and back. It uses no sockets, clocks or disks, and treats the
commands in entries and command batches as opaque bytes. See ``docs/internals/protocol.md``.
"""
