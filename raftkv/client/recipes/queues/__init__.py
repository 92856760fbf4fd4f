"""The client's side of job queues. Nodes store and deliver the jobs (``database/queues``).

- ``queue`` and ``job`` are what programs use.
- ``worker`` runs a function for each job. Each ``slot`` runs one job at a time, and ``fetcher`` finds them.
- ``claimed_job`` has the internal state of a job. ``job_limits`` limits how many jobs a slot takes.
- ``worker_lease`` has the leases that return the jobs of a dead process to their queues.
- ``isolation`` runs a job alone if it may crash its process.
- ``tracebacks`` formats what is stored with a failed job.
"""
