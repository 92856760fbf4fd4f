"""Simulation of users' programs together with a cluster. ``raftkv.testing.simulate`` is built on it.

- ``run.py`` runs one seed.
- ``sim.py`` is the API with which a test starts processes (``processes.py``) and services (``services.py``).
- ``cluster.py`` runs the real nodes. The programs' unmodified clients reach them over HTTP, through simulated
  sockets (``world/sockets.py``).
- ``calls.py`` observes the client calls, and ``faults.py`` injects faults around those calls.
- ``conditions.py`` checks the test's conditions.
- ``sandbox.py`` isolates the programs from the real world.
- ``host.py`` provides the event loop of each process.
"""
