"""The replicated state machine, which applies commands in log order.

The package is deterministic and sans-I/O: it has no access to other nodes or to the system clock.
"""
