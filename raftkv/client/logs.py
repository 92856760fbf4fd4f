"""The loggers shared by both clients. They have no handler, so by default Python prints warnings and errors.

Messages may name endpoints, prefixes and locks, but never values or credentials.
"""

import logging

logger = logging.getLogger("raftkv.client")
# Logs one line at INFO for each job that is done. A busy application can silence these lines separately.
job_logger = logging.getLogger("raftkv.client.jobs")
