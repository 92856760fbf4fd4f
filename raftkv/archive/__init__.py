"""The archive: each node's on-disk history of key changes, with the time and user of each change.

- ``records`` defines the data types, and terms such as *span* and *gap*. Start there.
- ``archive`` is the interface that the node uses on the event loop.
- ``file`` stores the changes in SQLite, ``guard`` handles its errors, and ``watchdog`` detects hangs.
- ``backfill`` fetches missing changes from other members.
- ``clock`` provides the wall time from which changes are dated.

See docs/internals/archive.md.
"""
