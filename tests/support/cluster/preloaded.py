"""Imported by the fork server (``forked``): what ``raftkv serve`` imports."""

import raftkv.base.logs
import raftkv.cli.node.serve
import raftkv.server.process  # noqa: F401
