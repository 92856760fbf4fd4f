"""raftkv: a replicated, durable, linearizable key-value store in Python.

The public names are listed in ``__init__.pyi``. Each is imported when it is first used, so that
``import raftkv`` is fast, and a client needs none of the server's dependencies.
"""

import lazy_loader

__version__ = "0.6.0"

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
