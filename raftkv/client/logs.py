"""The log of both clients. The program's ``logging`` decides what is shown; by default, nothing is.

Messages may name endpoints, prefixes and locks, but never values or credentials.
"""

import logging

logger = logging.getLogger("raftkv.client")
logger.addHandler(logging.NullHandler())
