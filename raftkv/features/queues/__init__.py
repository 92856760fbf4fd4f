"""Job queues, built from ordinary keys, transactions and leases (docs/internals/design.md#features).

Each transaction checks that what the node read is unchanged, so a lagging node is harmless. An idempotency
key covers one write, so after a lost race the response says ``more``, and the client sends a new request.
Requests that can't do that use derived keys (``database/derived_keys.py``).

Each of these modules imports only those in later rows:

| module | what it decides |
|---|---|
| ``queue`` | how the parts are connected |
| ``operations/``, ``stories/`` | how jobs change; what became of a job |
| ``executor``, ``requests`` | permissions, commits and idempotency keys |
| ``transitions`` | which keys change, under which conditions |
| ``view``, ``keys`` | how keys are read and named |
"""
