"""All guarantees, in the order in which they are checked."""

from __future__ import annotations

from tests.system.contract import guarantees, history, recipes, security, unsupported

GUARANTEES = [
    *unsupported.PAGE.guarantees,
    *security.PAGE.guarantees,
    *recipes.PAGE.guarantees,
    *recipes.QUEUES_PAGE.guarantees,
    *history.PAGE.guarantees,
    *guarantees.PAGE.guarantees,
]
