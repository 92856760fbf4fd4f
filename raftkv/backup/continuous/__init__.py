"""Continuous backups: snapshots and the log of each group, in an object store or a directory (decision 66).

Importing this package raises ``NotInstalled`` if raftkv was installed without the extra "backup".
"""

from importlib.util import find_spec

from raftkv.errors import NotInstalled, format_install_hint

if find_spec("obstore") is None or find_spec("prometheus_client") is None:
    raise NotInstalled(f"Continuous backups need an extra. {format_install_hint('backup')}")
