"""The archive needs an extension of APSW, which the builds of some Linux distributions lack."""

from dataclasses import replace
from pathlib import Path
from unittest import mock

import apsw
import pytest
from apsw import sqlite_extra

from raftkv.archive import sqlite
from raftkv.errors import NotInstalled
from tools.harness.embedded import make_configs, running_node


async def test_node_refuses_to_start_without_the_extension_unless_it_has_no_archive(tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    with mock.patch.object(sqlite_extra, "path", side_effect=sqlite_extra.NotAvailable):
        with pytest.raises(NotInstalled, match="this build of APSW lacks it"):
            async with running_node(config):
                pass
        async with running_node(replace(config, archive_bytes=0)) as node, node.client(learn=False) as client:
            assert (await client.put("k", "v")).revision


async def test_failure_to_load_the_extension_is_transient(tmp_path: Path) -> None:
    """The process may only be out of file descriptors."""
    real_load = sqlite_extra.load
    sqlite._load_extension.cache_clear()
    with mock.patch.object(sqlite_extra, "load", side_effect=apsw.ExtensionLoadingError) as load:
        async with running_node(make_configs(tmp_path, 1)[0]) as node:
            archive = node._started_runtime._history.archive
            assert archive is not None
            assert archive.is_blocked
            load.side_effect = real_load
            await archive.flush()
            assert not archive.is_blocked
