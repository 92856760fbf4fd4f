"""Tests for the ``raftkv status`` hint in CLI error messages."""

import pytest

from raftkv.cli.output import CliError, translate_client_errors
from raftkv.errors import NoQuorum, Overloaded


def test_status_hint_names_endpoints_of_unavailable_group() -> None:
    error = NoQuorum("group g2 doesn't answer")
    error.extra["group_urls"] = ["http://g2-a:8001", "http://g2-b:8001"]
    with pytest.raises(CliError) as raised, translate_client_errors(["http://g1:8001"]):
        raise error
    assert raised.value.message.endswith("raftkv status --endpoints http://g2-a:8001,http://g2-b:8001")


def test_overloaded_error_has_no_status_hint() -> None:
    detail = "writes arrive faster than this node (n3) can take snapshots"
    with pytest.raises(CliError) as raised, translate_client_errors(["http://n3:8001"]):
        raise Overloaded(detail)
    assert (raised.value.message, raised.value.exit_code) == (detail, 4)
