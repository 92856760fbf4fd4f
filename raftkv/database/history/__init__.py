"""Reads of the history by time, on which versions, diffs and rollbacks are built (decision 82).

Each group keeps the changes that it has applied, also after their keys have moved. So each group reads its
part (``reading``), and the node that was asked puts the parts together (``merging``).
"""
