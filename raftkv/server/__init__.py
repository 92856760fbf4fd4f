"""The server, which runs a replica on an asyncio event loop with a real disk and network.

Importing this package raises ``NotInstalled`` if raftkv was installed without the "server" extra, or can't
run a node on this platform.
"""

from importlib.util import find_spec

from raftkv.base.platforms import require_unix
from raftkv.errors import NotInstalled, format_install_hint

require_unix("A raftkv node")
# An application may have installed some of these for itself.
if any(find_spec(package) is None for package in ("apsw", "prometheus_client", "structlog")):
    raise NotInstalled(f"This needs raftkv's server, which isn't installed. {format_install_hint('server')}")
