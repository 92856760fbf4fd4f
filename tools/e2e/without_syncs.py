"""Run a node that doesn't fsync its log or snapshots: ``python -m tools.e2e.without_syncs serve ...``.

It survives kill -9 but loses writes in a power cut, so it is the negative control for
``crash-all --power-cut``.
"""

import os
from unittest import mock

from raftkv.cli import main

if __name__ == "__main__":
    with mock.patch.multiple(os, fsync=lambda _: None, fdatasync=lambda _: None):
        main()
