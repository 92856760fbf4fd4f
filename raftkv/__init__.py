"""raftkv: a replicated, durable, linearizable key-value store in Python.

Start with ``help(raftkv.Client)``, or ``help(raftkv.AsyncClient)`` for asyncio.

The packages form four rings::

    Core: the Raft store, in a write's order
      api/            REST routes
      database/       checks permissions, quotas and shards; stores nothing
      server/         runs a node, driving its I/O
      replica/        joins consensus and state machine, without I/O
      consensus/      Raft, Paxos and Zab
      transport/      msgpack between nodes, over HTTP
      storage/        writes the log (WAL) and snapshots to disk
      state_machine/  applies commands to the keys in memory
      archive/        old versions in SQLite, for undo
      protocol/       rules shared with clients
      base/           small helpers
    Features: the core runs without them
      features/       locks, queues, schedules, etcd's API: routes and permissions
    Clients
      client/         Python clients; nodes use one
      cli/            the raftkv command; starts nodes
      dashboard/      every node's web page
      backup/         saves and restores backups
      contrib/        Django, Celery, APScheduler
    Learning and testing: no node needs these
      playground/     real nodes to break
      sim/            deterministic simulator
      verify/         linearizability checker
      testing/        pytest fixtures

The public names are listed in ``__init__.pyi``. Each is imported when it is first used, so that
``import raftkv`` is fast, and a client needs none of the server's dependencies. ``Node`` and
``node_config`` need the extra "server".
"""

import importlib

import lazy_loader

__version__ = "0.10.0"

__getattr__, _, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __dir__() -> list[str]:
    """List the public names that are available, because ``help`` imports each of them."""
    try:
        importlib.import_module("raftkv.server")
    except ImportError:
        return [name for name in __all__ if name not in ("Node", "node_config")]
    return list(__all__)
