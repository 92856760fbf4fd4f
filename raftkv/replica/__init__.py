"""``Replica`` combines a consensus node, its state machine and the pending client requests.

The package is sans-I/O: it uses no asyncio, sockets or files. Its inputs are the time, messages and completed
disk writes. Its outputs are the results of requests, and a ``Ready`` that lists the messages to send and the
state to persist.
"""
