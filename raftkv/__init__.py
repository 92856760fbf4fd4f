"""raftkv: a replicated, durable, linearizable key-value store in Python.

What programs use is named here and imported when it is first asked for: ``import raftkv`` alone stays light.
"""

import importlib
from typing import Any

from raftkv import errors

__version__ = "0.1.0"

# name -> module. NB: __init__.pyi says the same to type checkers; tests/client/test_names.py compares them.
_NAMES = {
    name: module
    for module, names in {
        "raftkv.client.client": ("AsyncClient",),
        "raftkv.client.sync": ("Client",),
        "raftkv.client.operations": (
            "CreateRevision",
            "Delete",
            "DeleteRange",
            "Get",
            "GetRange",
            "Increment",
            "LeaseOf",
            "ModRevision",
            "Put",
            "Txn",
            "Value",
            "Version",
            "absent",
            "exists",
        ),
        "raftkv.client.calls.accounts": (
            "AccessToken",
            "AccountDeletion",
            "CredentialsRule",
            "Permission",
            "Role",
            "User",
        ),
        "raftkv.client.calls.backups": ("AsyncSnapshotDownload",),
        "raftkv.client.calls.cluster": ("TransferResult",),
        "raftkv.client.calls.imports": ("ImportProgress",),
        "raftkv.client.calls.nodes": ("Probe",),
        "raftkv.client.calls.shards": ("Group", "Shard", "ShardTable"),
        "raftkv.client.namespaces": ("SnapshotDownload",),
        "raftkv.client.results": ("Event", "Instance", "Item", "Listing", "ReadResult"),
        "raftkv.server.embedding": ("Node", "node_config"),
        "raftkv.config": ("Address", "Config"),
        "raftkv.client.errors": ("LeaseLost", "LockLost", "ResultsNotKept", "Unreachable"),
        "raftkv.errors": (
            "Outcome",
            "RaftkvError",
            "StartError",
            *(each.__name__ for each in errors.RaftkvError.__subclasses__()),
        ),
    }.items()
    for name in names
}


__all__ = ["__version__", *_NAMES]  # noqa: PLE0604 (all of them are)


def __getattr__(name: str) -> Any:
    module = _NAMES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(module), name)


def __dir__() -> list[str]:
    return sorted(__all__)
