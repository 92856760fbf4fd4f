"""Tools for testing programs that use raftkv.

``simulate`` runs a test with injected faults in virtual time, ``LocalCluster`` is a cluster of real
processes, and ``plugin`` provides pytest fixtures and options. The names in ``__init__.pyi`` are imported
lazily, because every pytest run loads the plugin if raftkv is installed.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
