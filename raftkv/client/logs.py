"""The logger shared by both clients. It has no handler, so by default Python prints warnings and errors.

Messages may name endpoints, prefixes and locks, but never values or credentials.
"""

import logging

logger = logging.getLogger("raftkv.client")
