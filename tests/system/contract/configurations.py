"""The dimensions of the suite, and the combinations of them that it runs."""

from enum import StrEnum
from itertools import product
from typing import NamedTuple

_NO_SOCKET = "-nosocket"


class Topology(StrEnum):
    ONE = "one"  # a single node
    THREE = "three"  # one group of three nodes
    THROUGH = "through"  # clients connect to a group that doesn't own their keys
    MOVING = "moving"  # the clients' shard moves back and forth between two groups


class Security(StrEnum):
    OPEN = "open"
    TOKENS = "tokens"
    MUTUAL_TLS = "mtls"


class Api(StrEnum):
    """The front end."""

    REST = "rest"
    CLIENT = "client"
    ASYNC_CLIENT = "async"
    ETCD = "etcd"
    EMBEDDED = "embedded"


class Origin(StrEnum):
    """What happened to the store before the test."""

    NEW = "new"
    RESTARTED = "restarted"
    RESTORED = "restored"
    IMPORTED = "imported"


class Configuration(NamedTuple):
    topology: Topology
    security: Security
    api: Api
    origin: Origin

    # If False, the Python clients get ``websocket=False``, and the name ends in "-nosocket".
    websocket: bool = True

    @classmethod
    def named(cls, name: str) -> Configuration:
        topology, security, api, origin = name.removesuffix(_NO_SOCKET).split("-")
        websocket = not name.endswith(_NO_SOCKET)
        return cls(Topology(topology), Security(security), Api(api), Origin(origin), websocket)

    @property
    def values(self) -> tuple[Topology, Security, Api, Origin]:
        return self.topology, self.security, self.api, self.origin

    @property
    def name(self) -> str:
        return "-".join(self.values) + ("" if self.websocket else _NO_SOCKET)

    @property
    def is_sharded(self) -> bool:
        return self.topology in (Topology.THROUGH, Topology.MOVING)

    @property
    def is_replicated(self) -> bool:
        return self.topology != Topology.ONE

    @property
    def is_secured(self) -> bool:
        return self.security != Security.OPEN

    @property
    def has_tls(self) -> bool:
        return self.security == Security.MUTUAL_TLS

    @property
    def has_python_client(self) -> bool:
        return self.api in (Api.CLIENT, Api.ASYNC_CLIENT)

    @property
    def uses_sockets(self) -> bool:
        """Whether the front end sends its calls over WebSockets."""
        return self.has_python_client and self.websocket

    @property
    def is_supported(self) -> bool:
        """Whether raftkv supports this combination. ``unsupported.py`` tests the other combinations."""
        return not (self.api == Api.ETCD and self.is_sharded)


def _named(names: str) -> list[Configuration]:
    return [Configuration.named(name) for name in names.split()]


SUPPORTED = [
    configuration
    for values in product(Topology, Security, Api, Origin)
    if (configuration := Configuration(*values)).is_supported
]
SUPPORTED += [config._replace(websocket=False) for config in SUPPORTED if config.has_python_client]

# Together, these two lists have every supported pair of values. A test names the pairs that are missing.
BEFORE_EACH_COMMIT = _named("""
    through-mtls-rest-restored
""")
IN_DEPTH = _named("""
    one-open-rest-imported
    three-open-rest-new
    three-tokens-client-restarted
    moving-tokens-rest-restarted

    one-mtls-client-new
    through-open-client-imported
    moving-tokens-client-restored

    one-tokens-async-restored
    three-mtls-async-imported
    through-tokens-async-new
    moving-open-async-restarted

    one-open-etcd-restarted
    one-mtls-etcd-imported
    three-tokens-etcd-restored
    three-mtls-etcd-new

    one-tokens-embedded-imported
    three-open-embedded-restored
    through-mtls-embedded-restarted
    moving-mtls-embedded-new

    moving-tokens-rest-imported

    three-mtls-client-new-nosocket
    moving-tokens-async-new-nosocket
""")
