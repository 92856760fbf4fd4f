"""Platform checks. Clients run anywhere, but nodes, data directories and supervised commands need Unix."""

from importlib.util import find_spec

from raftkv.errors import NotInstalled


def require_unix(feature: str) -> None:
    """Raise ``NotInstalled`` if Python's Unix modules are missing. The message starts with ``feature``."""
    if find_spec("fcntl") is None:
        raise NotInstalled(f"{feature} needs Linux or macOS. On Windows, use WSL or Docker.")
