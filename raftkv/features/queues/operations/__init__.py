"""The operations that change jobs. Each of these modules imports only those in later rows:

| module | what it decides |
|---|---|
| ``producer``, ``acks``, ``admin`` | put and replace; acknowledge; cancel, retry, clear, pause and limit |
| ``further_jobs`` | how jobs for other queues join a put or an acknowledgement |
| ``claims`` | when a worker waits, and when it claims |
| ``nacks`` | retry, dead letter or successor, and how much of an error fits |
| ``ordering`` | a job's place, and when it is promoted |
| ``reused_ids`` | when a dead letter moves to an id of its own |
"""
