"""Backup files for tests, and what a node that was restored from one starts with."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap import joining, startup
from raftkv.server.bootstrap.discovery import open_http_discovery
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.node import BACKED_UP, OWNER
from tests.support.virtual_time import MemoryLoop

CLUSTER = "n1=127.0.0.1:9001,n2=127.0.0.1:9002,n3=127.0.0.1:9003"
KEYS = 3_000


def content(machine: KvMachine) -> bytes:
    """Return a backup of ``machine``."""
    encoder = SnapshotEncoder(OWNER, BACKED_UP)
    parts = [encoder.encode_header(b"")]
    parts += [encoder.encode_chunk(chunk) for chunk in machine.export() if chunk]
    return b"".join([*parts, encoder.encode_trailer()])


def sample(keys: int = KEYS) -> KvMachine:
    machine = KvMachine()
    for number in range(keys):
        machine.store.put(b"k%06d" % number, bytes(100), None)
    return machine


def tar_file(directory: Path, **parts: bytes) -> Path:
    """Write a backup file with these parts, by the names of their groups."""
    path = directory / "packed.snap"
    with tarfile.open(path, "w") as packed:
        for name, content in parts.items():
            (directory / name).write_bytes(content)
            packed.add(directory / name, f"groups/{name}.snap")
    return path


def started(directory: Path, node: str = "n1") -> startup.StartupState:
    """What a server would start with, if this were its cluster's only initial member; the log is closed."""
    nowhere = Address("127.0.0.1", 1)
    files = OsFileSystem()
    config = Config(NodeId(node), directory, nowhere, nowhere, {NodeId(node): nowhere})
    loop = MemoryLoop()
    try:
        identity = loop.run(joining.join_or_bootstrap(config, files, open_http_discovery(config)))
    finally:
        loop.finish()
    begin = startup.load_startup_state(config, files, identity)
    begin.wal.close()
    return begin


def failing_with(number: int) -> Callable[..., NoReturn]:
    """A system call that always fails with this ``errno``, as on a file system that lacks it."""

    def call(*_: object, **__: object) -> NoReturn:
        raise OSError(number, os.strerror(number))

    return call
