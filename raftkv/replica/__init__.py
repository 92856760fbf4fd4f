"""``Replica`` combines a consensus node, its state machine and the pending client requests.

The package is sans-I/O: it uses no asyncio, sockets or files. Its inputs are the time, messages and completed
disk writes. Its outputs are a ``Ready`` and the results of requests.
"""
