"""The tests in this folder check the developers' tools, not raftkv. So only the full run has them."""

from __future__ import annotations

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.deep)
