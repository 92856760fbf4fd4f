"""Job queues, built from ordinary keys, transactions and leases (docs/internals/design.md#features).

Each transaction checks that what the node read is unchanged, so a lagging node is harmless. An idempotency
key covers one write, so after a lost race the response says ``more``, and the client sends a new request.
Requests that can't do that use derived keys (``database/derived_keys.py``).

Each of these modules imports only those in later rows:

| module | what it decides |
|---|---|
| ``queue`` | how the parts are connected |
| ``producer``, ``acks``, ``admin`` | put and replace; acknowledge; cancel, retry, clear and pause |
| ``further_jobs`` | how jobs for other queues join a put or an acknowledgement |
| ``finished`` | which jobs have ended, according to the archive |
| ``claims`` | when a worker waits, and when it claims |
| ``nacks`` | retry, dead letter or successor, and how much of an error fits |
| ``ordering`` | a job's place, and when it is promoted |
| ``reused_ids`` | when a dead letter moves to an id of its own |
| ``executor``, ``requests`` | permissions, commits and idempotency keys |
| ``story_reader`` | which past changes belong to a job, and whether any are missing |
| ``transitions``, ``story`` | which keys change, under which conditions; what past changes mean |
| ``view``, ``keys`` | how keys are read and named |
"""
