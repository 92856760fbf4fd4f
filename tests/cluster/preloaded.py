"""Imported by the fork server (``forked``): what ``raftkv serve`` imports."""

from raftkv.server.fast_import import fast_imports

with fast_imports("json", ()):
    import raftkv.base.logs
    import raftkv.cli.node.serve
    import raftkv.server.process  # noqa: F401
