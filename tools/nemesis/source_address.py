"""Run a node that connects to its peers from a given IP address.

``python -m tools.nemesis.source_address IP MODULE ARGUMENT...``. On one machine, all nodes would connect from
127.0.0.1, and a relay couldn't tell them apart.
"""

import runpy
import sys
from functools import partialmethod

import aiohttp

if __name__ == "__main__":
    ip = sys.argv[1]
    del sys.argv[:2]
    _connect = aiohttp.TCPConnector.__init__
    aiohttp.TCPConnector.__init__ = partialmethod(_connect, local_addr=(ip, 0))  # type: ignore[method-assign, assignment]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
