"""The rules on which the clients and the state machine must agree.

- ``ring`` maps keys to shards.
- ``numbered_keys`` defines the idempotency keys that clients add to their writes.
- ``limits`` has the limits that both sides check.
- ``schedules`` declares the keys of a cron schedule.

This package is below both sides, so that the clients import nothing of the state machine. A change here
affects the clients and nodes of other releases.
"""
