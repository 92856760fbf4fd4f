"""The node's durable state: a segmented write-ahead log with group commit, snapshots, and recovery.

A reading order: ``record`` (the format of records), ``segment`` (a file of the log), ``scan`` (distinguishes
torn from damaged ends), ``recovery`` (from files to state), ``wal`` (writing), ``disk`` (the thread that
writes and syncs); then ``snapshot`` and ``snapshot_files``, and ``startup`` (picks a snapshot and the log after
it). ``scrub`` finds damage, ``salvage`` reads around it, and ``repair`` replaces the log. All disk access
goes through ``files.FileSystem``, so that a simulator can put a faulty disk below the real code.
docs/internals/wal.md describes the format and its reasons.
"""
