"""The nodes that an error tells the user to check."""

from __future__ import annotations

import pytest

from raftkv.cli.output import CliError, translate_client_errors
from raftkv.errors import NoQuorum, Overloaded


def test_if_another_group_does_not_answer_its_nodes_are_named() -> None:
    error = NoQuorum("group g2 doesn't answer")
    error.extra["group_urls"] = ["http://g2-a:8001", "http://g2-b:8001"]
    with pytest.raises(CliError) as raised, translate_client_errors(["http://g1:8001"]):
        raise error
    assert raised.value.message.endswith("raftkv status --endpoints http://g2-a:8001,http://g2-b:8001")


def test_an_overloaded_node_suggests_no_missing_nodes() -> None:
    detail = "writes arrive faster than this node (n3) can take snapshots"
    with pytest.raises(CliError) as raised, translate_client_errors(["http://n3:8001"]):
        raise Overloaded(detail)
    assert (raised.value.message, raised.value.exit_code) == (detail, 4)
