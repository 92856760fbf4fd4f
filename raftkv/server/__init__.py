"""The server, which runs a replica on an asyncio event loop with a real disk and network.

Importing this package raises ``NotInstalled`` if raftkv was installed without the "server" extra, or can't
run a node on this platform.
"""

from importlib.util import find_spec

import google_crc32c

from raftkv.base.platforms import require_unix
from raftkv.errors import NotInstalled, format_install_hint

require_unix("A raftkv node")
# An application may have installed some of these for itself.
if any(find_spec(package) is None for package in ("apsw", "prometheus_client", "structlog")):
    raise NotInstalled(f"This needs raftkv's server, which isn't installed. {format_install_hint('server')}")

# The pure-Python CRC-32C fallback is fast enough for backups, but not for a node.
if google_crc32c.implementation != "c":
    raise NotInstalled(
        "A raftkv node needs the C extension of google-crc32c. Install the library crc32c and a C compiler, "
        "and run: pip install --force-reinstall --no-binary google-crc32c google-crc32c"
    )
