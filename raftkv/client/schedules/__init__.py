"""The client side of cron schedules. Clients run them, and nodes report on them (``features/schedules/``).

- ``schedule`` is the scheduler. ``cron`` computes when a run is due, by the cluster's time from ``clock``.
- ``backoff`` delays retries, and ``controls`` obeys an operator's pause, resume and trigger.
- ``calls`` lists, pauses and triggers schedules.
"""
