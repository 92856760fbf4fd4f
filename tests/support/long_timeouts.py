"""A fixture that keeps requests to real nodes from timing out on a busy machine."""

from collections.abc import Iterator

import pytest

from tools.harness.waiting import DEADLINE_S


@pytest.fixture(autouse=True, scope="module")
def long_node_timeouts() -> Iterator[None]:
    """Raise the nodes' request timeout to the test deadline.

    To enable this fixture, import it into a ``conftest.py``. Elections may still happen at any time.
    """
    with pytest.MonkeyPatch.context() as patch:
        for option in ("REQUEST_TIMEOUT", "MAX_REQUEST_TIMEOUT"):
            patch.setenv(f"RAFTKV_{option}", f"{DEADLINE_S:g}s")
        yield
