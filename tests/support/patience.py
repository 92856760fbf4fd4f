"""Keeps the timeouts of real nodes from running out on a busy machine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.waiting import DEADLINE_S


@pytest.fixture(autouse=True, scope="module")
def patient_nodes() -> Iterator[None]:
    """Import this into a ``conftest.py``. Then requests of the nodes that start there have the tests'
    deadline as their timeout. Elections may still happen at any time.
    """
    with pytest.MonkeyPatch.context() as patch:
        for option in ("REQUEST_TIMEOUT", "MAX_REQUEST_TIMEOUT"):
            patch.setenv(f"RAFTKV_{option}", f"{DEADLINE_S:g}s")
        yield
