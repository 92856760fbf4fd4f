"""Helpers that build backup files and load the startup state of a restored node."""

import os
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from raftkv.config import Address, Config
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import Membership, NodeId
from raftkv.server.bootstrap import joining, startup
from raftkv.server.bootstrap.discovery import open_http_discovery
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.node import BACKUP_META, OWNER
from tests.support.virtual_time import MemoryLoop

CLUSTER = "n1=127.0.0.1:9001,n2=127.0.0.1:9002,n3=127.0.0.1:9003"
SAMPLE_KEY_COUNT = 3_000


def encode_backup(
    machine: KvMachine, membership: Membership | None = None, *, with_history: bool = True
) -> bytes:
    """Return a backup of ``machine``."""
    encoder = SnapshotEncoder(OWNER, BACKUP_META)
    parts = [encoder.encode_header(encode_membership(membership) if membership else b"")]
    parts += [encoder.encode_chunk(chunk) for chunk in machine.export(with_history=with_history) if chunk]
    return b"".join([*parts, encoder.encode_trailer()])


def make_sample_machine(keys: int = SAMPLE_KEY_COUNT) -> KvMachine:
    machine = KvMachine()
    for number in range(keys):
        machine.store.put(b"k%06d" % number, bytes(100), None)
    return machine


def write_tar_backup(directory: Path, **parts: bytes) -> Path:
    """Write a tar backup file that contains ``parts``, which are keyed by group name."""
    path = directory / "packed.snap"
    with tarfile.open(path, "w") as tar:
        for name, content in parts.items():
            (directory / name).write_bytes(content)
            tar.add(directory / name, f"groups/{name}.snap")
    return path


def load_restored_state(directory: Path, node: str = "n1") -> startup.StartupState:
    """Load the startup state of ``node`` as its cluster's only initial member, and close the WAL."""
    unused_address = Address("127.0.0.1", 1)
    files = OsFileSystem()
    config = Config(NodeId(node), directory, unused_address, unused_address, {NodeId(node): unused_address})
    loop = MemoryLoop()
    try:
        identity = loop.run(joining.join_or_bootstrap(config, files, open_http_discovery(config)))
    finally:
        loop.finish()
    state = startup.load_startup_state(config, files, identity)
    state.wal.close()
    return state


def make_failing_syscall(error_number: int) -> Callable[..., NoReturn]:
    """Return a fake system call that always fails with this ``errno``, as if it were unsupported."""

    def call(*_: object, **__: object) -> NoReturn:
        raise OSError(error_number, os.strerror(error_number))

    return call
