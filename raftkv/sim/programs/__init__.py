"""Simulates users' programs together with a cluster. ``raftkv.testing.simulate`` is built on it.

``run.py`` plays one seed. The test sees ``sim.py``, and starts ``processes.py`` and ``services.py`` with it.
Their unchanged clients speak HTTP over ``sockets.py`` with the real nodes of ``cluster.py``. ``calls.py``
observes what they do, ``faults.py`` injects faults at such moments, and ``conditions.py`` finds the damage.
``sandbox.py`` keeps the real world out, and ``host.py`` is the event loop of each process.
"""
