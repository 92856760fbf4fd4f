"""The imports of ``raftkv serve``, which the fork server preloads (see ``forked``)."""

import raftkv.base.logs
import raftkv.cli.node.serve
import raftkv.server.process  # noqa: F401
