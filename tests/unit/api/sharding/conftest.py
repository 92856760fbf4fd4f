from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.api.groups import GroupPair
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def groups(loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(loop)) as groups:
        yield groups
