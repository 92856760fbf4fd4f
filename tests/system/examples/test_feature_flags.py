"""Tests for examples/feature_flags.py with the real OpenFeature SDK."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from openfeature import api
from openfeature.client import OpenFeatureClient
from openfeature.exception import ErrorCode

from examples.feature_flags import RaftkvProvider
from raftkv import Client
from tests.support.examples.programs import EXAMPLES

PROGRAM = EXAMPLES / "feature_flags.py"


@pytest.fixture
def flags(raftkv_client: Client) -> Iterator[OpenFeatureClient]:
    for name, value in {"on": "true", "one": "1", "colour": "blue", "sizes": '{"s": 1}'}.items():
        raftkv_client.put(f"flags/{name}", value)
    api.set_provider_and_wait(RaftkvProvider(raftkv_client))
    yield api.get_client()
    api.shutdown()


def test_provider_resolves_boolean_number_string_and_object_flags(flags: OpenFeatureClient) -> None:
    assert flags.get_boolean_value("on", False) is True
    assert flags.get_integer_value("one", 0) == 1
    assert flags.get_float_value("one", 0.5) == 1.0
    assert flags.get_string_value("colour", "") == "blue"
    assert flags.get_object_value("sizes", {}) == {"s": 1}


@pytest.mark.parametrize(
    ("name", "code"),
    [("missing", ErrorCode.FLAG_NOT_FOUND), ("one", ErrorCode.TYPE_MISMATCH), ("colour", ErrorCode.GENERAL)],
)
def test_missing_or_invalid_flag_returns_default_with_error_code(
    flags: OpenFeatureClient, name: str, code: ErrorCode
) -> None:
    details = flags.get_boolean_details(name, False)
    assert (details.value, details.error_code) == (False, code)


def test_example_program_prints_new_value_after_flag_changes(
    raftkv_client: Client, raftkv_endpoints: str
) -> None:
    environment = {**os.environ, "RAFTKV_ENDPOINTS": raftkv_endpoints}
    with subprocess.Popen([sys.executable, PROGRAM], env=environment, stdout=subprocess.PIPE) as program:
        try:
            assert program.stdout.readline() == b"new checkout: False\n"
            raftkv_client.put("flags/new-checkout", "true")
            assert b"new checkout: True\n" in program.stdout
        finally:
            program.kill()
