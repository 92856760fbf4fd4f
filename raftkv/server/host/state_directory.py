"""Choosing the data directory of a node that systemd gives a state directory. See systemd.exec(5)."""

import os
from collections.abc import Sequence
from pathlib import Path

from raftkv.base.addresses import BadConfig
from raftkv.storage.staging import has_node_files


def choose_data_dir(state_dirs: Sequence[Path], configured_dir: Path | None) -> Path:
    """Return ``configured_dir`` of the config file, or else the state directory with data, or else the first.

    Raises ``BadConfig`` if that would ignore a node's data in a state directory, because only the operator
    knows which data is current.
    """
    used_dirs = [directory for directory in state_dirs if has_node_files(directory)]
    names = " and ".join(map(str, used_dirs))
    if configured_dir is None:
        if len(used_dirs) > 1:
            raise BadConfig(f"{names} in STATE_DIRECTORY each hold a node's data: choose one with data-dir")
        return (used_dirs or state_dirs)[0]
    if used_dirs and os.path.realpath(configured_dir) not in map(os.path.realpath, used_dirs):
        raise BadConfig(
            f"the config file sets data-dir to {configured_dir}, but the service's STATE_DIRECTORY holds a "
            f"node's data in {names}. Nothing was changed. To use that data, remove data-dir from the file. "
            f"To use {configured_dir}, move that data away, or add "
            f"Environment=RAFTKV_DATA_DIR={configured_dir} to the service (systemctl edit)"
        )
    return configured_dir
