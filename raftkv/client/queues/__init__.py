"""The client side of job queues. Nodes store and deliver the jobs (``features/queues``).

- ``queue`` and ``job`` are the public API. ``calls`` sends their requests, and ``stories`` reads what has
  happened to a job.
- ``worker`` runs a function for each job. Each ``slot`` runs one job at a time, and ``fetcher`` claims jobs
  for idle slots.
- ``claimed_job`` holds a job's internal state. ``job_limits`` limits how many jobs a slot claims.
- ``ack_batcher`` combines the acknowledgements of slots that finish together.
- ``worker_lease`` manages the leases whose expiry returns a dead process's jobs to their queues.
- ``isolation`` runs a job alone if it may crash its process.
- ``tracebacks`` formats the tracebacks that are stored with failed jobs.
"""
