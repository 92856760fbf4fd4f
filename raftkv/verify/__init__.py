"""Checks a cluster from outside, by the requests of clients and their responses. Imports no other package."""

from __future__ import annotations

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
    """Run all checks. The check by revisions comes first, because it is fast, considers all keys at once, and
    gives the best explanations. Then each key is searched. With a custom ``model``, only the search is run.
    ``others`` are the revisions of writes that are not in the history and changed other keys.

    Raises ValueError if the model doesn't know an operation.
    """
    began = time.monotonic()
    if model is None:
        verdict = revisions.check(history, others)
        if not verdict:
            return verdict
        taken = {o.revision for o in history if o.has_changed_store and o.revision is not None}
        model = KeyValue(taken.union(others))
    return linearizability.check(history, model, timeout_s=max(0.0, timeout_s - (time.monotonic() - began)))
