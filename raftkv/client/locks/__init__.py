"""The client side of locks, elections and service discovery. Nodes keep the entries (``features/locks/``).

- ``lock`` has locks, semaphores and elections, which renew their own lease. ``spare_leases`` reuses leases.
- ``calls`` is the low-level API, for applications that renew the lease themselves.
- ``services`` keeps an instance of a service registered.

``recipes/leader.py`` builds on an election, to run a function only while this process leads.
"""
