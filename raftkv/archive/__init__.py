"""The archive: each node's older history on disk, with the time and the user of each change.

``clock`` stamps batches, ``file`` stores the changes, ``archive`` connects that to the node, and
``backfill`` fetches what a node has missed. See docs/internals/archive.md.
"""
