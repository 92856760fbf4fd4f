"""Continuous backups for point-in-time recovery (see docs/decisions/backups.md).

Each cluster's log and periodic snapshots are copied to an object store or a directory. Importing this package
raises ``NotInstalled`` if raftkv was installed without the "backup" extra.
"""

from importlib.util import find_spec

from raftkv.errors import NotInstalled, format_install_hint

if find_spec("obstore") is None or find_spec("prometheus_client") is None:
    raise NotInstalled(f"Continuous backups need an extra. {format_install_hint('backup')}")
