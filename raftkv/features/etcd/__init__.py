"""etcd compatibility: the v3 API, etcd's wire and file formats, and importing data from etcd."""

from importlib.util import find_spec

from raftkv.errors import NotInstalled, format_install_hint

if find_spec("google") is None or find_spec("google.protobuf") is None or find_spec("aiohttp") is None:
    raise NotInstalled(f"This needs raftkv's support for etcd. {format_install_hint('etcd')}")
