"""For tests of programs that use raftkv: ``simulate`` runs them with faults in virtual time, and
``LocalCluster`` is a cluster of real processes. ``plugin`` has fixtures and options for pytest.

Every run of pytest loads the plugin if raftkv is installed, so the names in ``__init__.pyi`` are only
imported when they are first used.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
