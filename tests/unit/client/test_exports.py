"""Tests for the names that ``raftkv`` and ``raftkv.testing`` export."""

from types import ModuleType

import pytest

import raftkv
import raftkv.testing
from raftkv.errors import RaftkvError


@pytest.mark.parametrize("package", [raftkv, raftkv.testing])
def test_every_exported_name_resolves_and_is_listed_by_dir(package: ModuleType) -> None:
    for name in package.__all__:
        export = getattr(package, name)
        assert (export.name if name.isupper() else export.__name__) == name
        assert name in dir(package)
    assert not hasattr(package, "Nothing")


def test_server_error_classes_are_exported() -> None:
    names = {cls.__name__ for cls in RaftkvError.__subclasses__() if cls.__module__ == "raftkv.errors"}
    assert names <= set(raftkv.__all__)
