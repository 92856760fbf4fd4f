"""etcd compatibility: the v3 API, etcd's wire and file formats, and importing data from etcd.

- ``api/`` serves gRPC and the JSON gateway, and ``formats/`` has their messages and etcd's snapshot files.
- ``service/operations.py`` has the operations behind them, and checks their permissions.
- ``importing/`` is the program behind ``raftkv import``, and ``rest.py`` the route that it calls.

etcd's commands are in ``state_machine/``, because every node must be able to apply them.
"""

from importlib.util import find_spec

from raftkv.errors import NotInstalled, format_install_hint

if find_spec("google") is None or find_spec("google.protobuf") is None or find_spec("aiohttp") is None:
    raise NotInstalled(f"This needs raftkv's support for etcd. {format_install_hint('etcd')}")
