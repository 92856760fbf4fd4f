"""``import raftkv`` offers every name that programs need."""

from __future__ import annotations

from types import ModuleType

import pytest

import raftkv
import raftkv.testing
from raftkv.errors import RaftkvError


@pytest.mark.parametrize("package", [raftkv, raftkv.testing])
def test_every_name_is_there(package: ModuleType) -> None:
    for name in package.__all__:
        assert getattr(package, name).__name__ == name
        assert name in dir(package)
    assert not hasattr(package, "Nothing")


def test_every_error_of_the_server_is_offered() -> None:
    names = {each.__name__ for each in RaftkvError.__subclasses__() if each.__module__ == "raftkv.errors"}
    assert names <= set(raftkv.__all__)
