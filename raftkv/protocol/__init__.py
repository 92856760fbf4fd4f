"""The rules on which clients and nodes must agree.

- ``named_paths``, ``packed_headers``, ``json_bytes`` and ``socket_messages`` are the forms of requests and
  responses.
- ``cluster_id`` has the headers that identify a cluster, and ``consistency_hints`` some error hints.
- ``ring`` maps keys to shards, and ``revision_time`` converts between times and revisions.
- ``numbered_keys`` defines the idempotency keys that clients add to their writes.
- ``limits`` and ``queues`` have the limits that both sides check.
- ``diagnosis`` turns status reports into advice, for ``raftkv status`` and for a node's log.
- ``schedules`` declares the keys of a cron schedule.
- ``tenants`` says which keys belong to a name prefix.

This package is below both sides, so that the clients import nothing of a node. A change here affects the
clients and nodes of other releases.
"""
