"""raftkv: a replicated, durable, linearizable key-value store in Python.

Start with ``help(raftkv.Client)``, or ``help(raftkv.AsyncClient)`` for asyncio.

The public names are listed in ``__init__.pyi``. Each is imported when it is first used, so that
``import raftkv`` is fast, and a client needs none of the server's dependencies. ``Node`` and
``node_config`` need the extra "server".
"""

import importlib

import lazy_loader

__version__ = "0.7.0"

__getattr__, _, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __dir__() -> list[str]:
    """List the public names that are available, because ``help`` imports each of them."""
    try:
        importlib.import_module("raftkv.server")
    except ImportError:
        return [name for name in __all__ if name not in ("Node", "node_config")]
    return list(__all__)
