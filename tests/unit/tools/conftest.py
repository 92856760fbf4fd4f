"""Mark the tests of the developer tools as deep, so that only the full run includes them."""

import pytest


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.deep)
