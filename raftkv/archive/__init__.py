"""The archive: each node's older history on disk, with the time and the user of each change.

``clock`` stamps batches, ``file`` stores the changes, ``guard`` handles its errors, ``archive`` connects
that to the node, and ``backfill`` fetches what a node lacks. See docs/internals/archive.md.
"""
