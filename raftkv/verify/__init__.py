"""Black-box linearizability checking of a history: the recorded requests and responses of all clients.

This package imports no other raftkv package.
"""

import time
from collections.abc import Collection

from raftkv.verify import linearizability, revisions
from raftkv.verify.history import History
from raftkv.verify.jsonl import BadHistory, read_history, write_history
from raftkv.verify.models import KeyValue, Model, Register
from raftkv.verify.verdict import CheckResult, Verdict

__all__ = [
    "BadHistory",
    "CheckResult",
    "History",
    "KeyValue",
    "Model",
    "Register",
    "Verdict",
    "check",
    "read_history",
    "write_history",
]


def check(
    history: History,
    model: Model | None = None,
    *,
    timeout_s: float = 60.0,
    others: Collection[int] = frozenset(),
) -> Verdict:
    """Check whether a history is linearizable. The verdict is truthy only if all checks pass.

    Two checks run in turn. The first validates the order implied by the *revisions* in the responses (the
    store's counter of changes). It is fast, covers all keys together and explains failures best. The second
    searches for a valid order of each key's operations. With a custom ``model``, only the search runs.

    ``others`` are the revisions of writes outside the history, which changed other keys.

    Raises ValueError if the model doesn't support an operation.
    """
    started_at_s = time.monotonic()
    if model is None:
        verdict = revisions.check(history, others)
        if not verdict:
            return verdict
        used_revisions = {op.revision for op in history if op.has_changed_store and op.revision is not None}
        model = KeyValue(used_revisions.union(others))
    return linearizability.check(
        history, model, timeout_s=max(0.0, timeout_s - (time.monotonic() - started_at_s))
    )
