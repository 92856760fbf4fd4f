"""etcd's formats: its messages as protobuf and JSON, and its snapshot files. Knows nothing of a node."""

from importlib.util import find_spec

from raftkv.errors import NotInstalled

if find_spec("google") is None or find_spec("google.protobuf") is None or find_spec("aiohttp") is None:
    raise NotInstalled("This needs raftkv's support for etcd. Run: pip install 'raftkv[etcd]'")
