"""The nodes that an error tells the user to check."""

from __future__ import annotations

import pytest

from raftkv.cli.output import Failure, reported
from raftkv.errors import NoQuorum


def test_if_another_group_does_not_answer_its_nodes_are_named() -> None:
    error = NoQuorum("group g2 doesn't answer")
    error.extra["group_urls"] = ["http://g2-a:8001", "http://g2-b:8001"]
    with pytest.raises(Failure) as raised, reported(["http://g1:8001"]):
        raise error
    assert raised.value.message.endswith("raftkv status --endpoints http://g2-a:8001,http://g2-b:8001")
