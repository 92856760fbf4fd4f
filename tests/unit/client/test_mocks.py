"""Tests that a mock of a client's class has methods of the same kind, blocking or async."""

import inspect
import typing
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

import raftkv
from raftkv.base.signatures import get_signature

BLOCKING_NAMES = [name for name in raftkv.__all__ if f"Async{name}" in raftkv.__all__]


@pytest.mark.parametrize("name", BLOCKING_NAMES)
def test_mock_of_a_blocking_class_has_no_async_methods(name):
    blocking_class = getattr(raftkv, name)
    mock = Mock(spec=blocking_class)
    public_names = [each for each in dir(blocking_class) if not each.startswith("_")]
    assert [each for each in public_names if isinstance(getattr(mock, each), AsyncMock)] == []


def test_mock_of_the_async_client_has_async_methods():
    assert isinstance(Mock(spec=raftkv.AsyncClient).get, AsyncMock)


def test_blocking_methods_keep_their_signatures_and_docs():
    assert inspect.signature(raftkv.Client.put) == get_signature(raftkv.AsyncClient.put)
    assert typing.get_type_hints(raftkv.Client.get) == typing.get_type_hints(raftkv.AsyncClient.get)
    assert raftkv.Client.put.__doc__ == raftkv.AsyncClient.put.__doc__
    assert get_signature(raftkv.Client.lock).return_annotation == "Lock"
    with pytest.raises(TypeError, match="missing a required argument: 'value'"):
        create_autospec(raftkv.Client, instance=True).put("key")
