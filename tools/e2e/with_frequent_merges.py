"""Run a node that merges its archive's key index every second, in many steps, so that crashes interrupt that.

``crash-all`` starts it as ``python -m tools.e2e.with_frequent_merges serve ...``.
"""

from unittest import mock

from raftkv.archive import key_index
from raftkv.cli import main

if __name__ == "__main__":
    with mock.patch.multiple(key_index, MAX_MEMORY_BYTES=0, _STEP_BYTES_PER_MOVED_ENTRY=400_000):
        main()
