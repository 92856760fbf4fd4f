"""Job queue limits, defaults and validation, shared by nodes and clients."""

from typing import Literal

MAX_ATTEMPTS = 1_000_000
# The highest limit that a queue can have on its running jobs.
MAX_RUNNING_LIMIT = 1_000_000
# Priorities range from ``-MAX_PRIORITY`` to ``MAX_PRIORITY``.
MAX_PRIORITY = 100
MAX_JOB_ID_CHARACTERS = 200
MAX_DELAY_S = 100 * 365 * 86_400

# Maximum number of jobs added per request.
MAX_JOBS_PER_PUT = 50

# Maximum number of jobs acknowledged per request.
MAX_JOBS_PER_ACK = 32

# A job stores the start of its last error message, and the end of the traceback.
MAX_ERROR_CHARACTERS = 1_000
MAX_TRACEBACK_CHARACTERS = 8_000
MAX_WORKER_NAME_CHARACTERS = 100

# Maximum number of workers that a queue's statistics name.
MAX_LISTED_WORKERS = 20

# Maximum number of jobs whose stories one response tells.
MAX_STORIES_PER_REQUEST = 100

DEFAULT_ATTEMPTS = 5
DEFAULT_BACKOFF_S = 5.0

# How a job has ended, and how one of its attempts has. See ``client/queues/stories.py``.
JobOutcome = Literal["done", "dead", "cancelled", "replaced", "deleted", "unknown"]
AttemptResult = Literal[
    "running",
    "done",
    "failed",
    "released",
    "crashed",
    "lease_ended",
    "cancelled",
    "replaced",
    "deleted",
    "unknown",
]


def escape_surrogates(text: str) -> str:
    """Backslash-escape lone surrogates, which UTF-8 can't encode."""
    return text.encode(errors="backslashreplace").decode()


def validate_job_id(job_id: str) -> str:
    """Return ``job_id`` unchanged, or raise ``TypeError`` or ``ValueError`` if it is invalid."""
    if not isinstance(job_id, str):
        raise TypeError(f"a job id must be text, got {job_id!r}")
    if not 0 < len(job_id) <= MAX_JOB_ID_CHARACTERS or not job_id.isprintable():
        raise ValueError(
            f"a job id must have 1 to {MAX_JOB_ID_CHARACTERS} printable characters: {job_id!r:.300}"
        )
    return job_id
