"""The default API limits, and smaller limits that tests can reach cheaply."""

from dataclasses import replace
from pathlib import Path

from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.server.os_environment import build_api_limits

_ADDRESS = Address("127.0.0.1", 8001)
DEFAULT_LIMITS = build_api_limits(
    Config(NodeId("n1"), Path("unused"), _ADDRESS, _ADDRESS, {NodeId("n1"): _ADDRESS})
)
LIMITS = replace(
    DEFAULT_LIMITS,
    max_key_bytes=64,
    max_value_bytes=4096,
    max_request_bytes=16384,
    max_connections=10_000,
    allow_host=(),
)
