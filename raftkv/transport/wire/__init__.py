"""The wire format between nodes: MessagePack frames that carry envelopes, hellos and status reports.

This package only converts values to bytes and back. It uses no sockets, clocks or disks, and treats the
commands in entries and proposed batches as opaque bytes. See ``docs/internals/protocol.md``.
"""
