"""Tests for the deprecated aliases of public names that were renamed after 0.3.0."""

from __future__ import annotations

import importlib

import pytest

import raftkv
from raftkv.deprecations import RENAMED_CLASSES


@pytest.mark.parametrize(("old_name", "new_name"), RENAMED_CLASSES.items())
def test_old_name_returns_renamed_class_and_warns_caller(old_name: str, new_name: str) -> None:
    with pytest.warns(DeprecationWarning, match=f"raftkv.{old_name} .* Use {new_name} ") as caught:
        assert getattr(raftkv, old_name) is getattr(raftkv, new_name)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(
    ("module_name", "old_name", "expected"),
    [
        ("raftkv.errors", "TokenReused", raftkv.IdempotencyKeyReused),
        ("raftkv.client.errors", "BadAnswer", raftkv.InvalidResponse),
    ],
)
def test_old_error_name_resolves_in_defining_module(module_name: str, old_name: str, expected: type) -> None:
    """Pickles and Django's task results store this path."""
    with pytest.warns(DeprecationWarning, match=old_name):
        assert getattr(importlib.import_module(module_name), old_name) is expected


@pytest.mark.parametrize(("module_name", "name"), [("raftkv", "Missing"), ("raftkv.errors", "Guest")])
def test_name_that_module_never_had_raises_attribute_error(module_name: str, name: str) -> None:
    with pytest.raises(AttributeError, match=name):
        getattr(importlib.import_module(module_name), name)


def test_deprecated_setbacks_property_warns_and_returns_background_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors = {"a watch": raftkv.NoQuorum("no leader")}
    monkeypatch.setattr(raftkv.Client, "background_errors", errors)
    with raftkv.Client("http://127.0.0.1:1") as client, pytest.warns(DeprecationWarning, match="setbacks"):
        assert client.setbacks == errors
