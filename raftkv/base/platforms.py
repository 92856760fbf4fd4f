"""Clients run wherever Python does. Nodes, their data directories and supervised commands need Unix."""

from __future__ import annotations

from importlib.util import find_spec

from raftkv.errors import NotInstalled


def require_unix(what: str) -> None:
    """Raise ``NotInstalled`` unless Python has the modules of Unix. ``what`` begins the message."""
    if find_spec("fcntl") is None:
        raise NotInstalled(f"{what} needs Linux or macOS. On Windows, use WSL or Docker.")
