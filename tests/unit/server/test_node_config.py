"""Tests that ``node_config`` converts strings to the types of ``Config``."""

from pathlib import Path
from typing import Any

import pytest

from raftkv import node_config
from raftkv.config import Address


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("join", "http://a:1/,http://b:1", ("http://a:1", "http://b:1")),
        ("allow_host", "*.KV.example", ("*.kv.example",)),
        ("archive_busy_prefix", "a,b/", ("a,b/",)),
        ("advertise_peer", "a:3", Address("a", 3)),
        ("audit_log", "audit.log", Path("audit.log")),
    ],
)
def test_string_option_is_converted_to_config_field_type(name: str, text: str, expected: object) -> None:
    options: dict[str, Any] = {"join": "http://a:1", name: text}
    config = node_config("n2", "unused", listen="127.0.0.1:1", peer_listen="127.0.0.1:2", **options)
    assert getattr(config, name) == expected
