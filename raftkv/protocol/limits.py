"""Limits that the state machine enforces, and that clients check before they send a request."""

# The shortest TTL of a lease or a key.
MIN_TTL_MS = 100

MAX_CONTENT_TYPE_CHARS = 256

# The maximum number of a semaphore's holders. It is small, because each handover scans the holders.
MAX_SEMAPHORE_SIZE = 100

# The maximum number of conditions and operations in all branches of a transaction.
MAX_TXN_OPERATIONS = 500
