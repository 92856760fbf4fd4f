"""Trial restores, which restore a backup to a temporary cluster and check that their contents match.

The comparison covers the keys and the state of any user-defined state machine (*custom state*). Keys attached
to a lease aren't compared, because they may be deleted as soon as the cluster runs. The nodes run in this
process, on free loopback ports.

A backup has one snapshot (*part*) per cluster. The clusters of a sharded store are restored one at a time.
They are never activated with ``raftkv shards confirm``, so they don't contact the store's other clusters.
"""

import asyncio
import hashlib
import tempfile
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, NamedTuple

from raftkv.backup.data_directory import choose_first_revision, populate_data_dir
from raftkv.backup.errors import BackupError
from raftkv.backup.parts import GROUP_ROWS_PREFIX, BackupPart
from raftkv.backup.progress import Progress
from raftkv.base.threads import run_in_daemon_thread
from raftkv.config import Config
from raftkv.launcher import NodeProcess
from raftkv.server.embedding import Node, node_config
from raftkv.state_machine.engine.snapshot import SnapshotChecker
from raftkv.state_machine.store.row import unpack_lease_id
from raftkv.storage.backup import BackupSummary, check_backup
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import ReadableFile

NODE_COUNT = 3

_BOOTSTRAP_TIMEOUT_S = 300.0


class ContentDigest(NamedTuple):
    """The count and SHA-256 of a snapshot's keys, with their values and revisions.

    Leased keys and shard metadata are excluded.
    """

    key_count: int
    keys_digest: str
    # The SHA-256 of the custom state, or None without a custom state machine.
    custom_state_digest: str | None


class _OpaqueStateMachine:
    """A stand-in for the user's state machine, whose code isn't available. It stores the state as bytes."""

    def __init__(self) -> None:
        self._data = b""

    def apply(self, time_ms: int, command: bytes) -> None:
        raise ValueError("a trial restore accepts no commands")

    def snapshot(self) -> bytes:
        return self._data

    def restore(self, data: bytes) -> None:
        self._data = data


def run_trial_restore(part: BackupPart, summary: BackupSummary, progress: Progress | None) -> dict[str, Any]:
    """Restore a part to a temporary cluster, compare their contents, and return a JSON summary.

    ``summary`` is the result of verifying ``part``. Raises ``BackupError``, ``FatalNodeError`` and
    ``RaftkvError``.
    """
    expected = _hash_snapshot(part.display_path, part.open())
    # Like a default restore, start at a revision that is derived from the clock.
    revision = choose_first_revision(data_revision=0, bump_revision=None)
    try:
        with tempfile.TemporaryDirectory(prefix="raftkv-restore-") as directory:
            configs = _build_node_configs(Path(directory))
            checksums = {
                populate_data_dir(config, part, summary, progress, revision=revision, is_clock_revision=True)
                for config in configs
            }
            if len(checksums) > 1:
                raise BackupError(f"{part.display_path}: the members would start with different data")
            digests_by_node = _run_on_new_loop(
                _run_nodes_and_hash_content(
                    configs, has_custom_state=expected.custom_state_digest is not None
                )
            )
    except OSError as error:
        raise BackupError(f"the backup can't be restored here: {error}") from error
    for node_id, actual in digests_by_node.items():
        if actual.custom_state_digest != expected.custom_state_digest:
            raise BackupError(
                f"{part.display_path}: the custom state of the restored {node_id} differs from the backup"
            )
        if actual != expected:
            raise BackupError(
                f"{part.display_path}: the keys of the restored {node_id} differ from the backup"
            )
    return {
        "nodes": len(digests_by_node),
        "compared_keys": expected.key_count,
        "keys_sha256": expected.keys_digest,
    }


def _run_on_new_loop(coroutine: Coroutine[Any, Any, dict[str, ContentDigest]]) -> dict[str, ContentDigest]:
    """Run ``coroutine`` on a new event loop, in another thread if this thread already runs a loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        return run_in_daemon_thread(asyncio.run, coroutine).result()
    return asyncio.run(coroutine)


def _build_node_configs(directory: Path) -> list[Config]:
    return [
        node_config(
            node.name,
            node.data_dir,
            listen=f"{node.host}:{node.port}",
            peer_listen=node.peer_address,
            cluster=node.cluster,
        )
        for node in NodeProcess.plan_cluster(directory, NODE_COUNT)
    ]


async def _run_nodes_and_hash_content(
    configs: list[Config], *, has_custom_state: bool
) -> dict[str, ContentDigest]:
    """Start the nodes, wait until the cluster is ready, and return each node's digest by node id."""
    async with AsyncExitStack() as stack:
        nodes = [Node(config, _OpaqueStateMachine() if has_custom_state else None) for config in configs]
        for node in nodes:
            await stack.enter_async_context(node)
        for node in nodes:
            await node.barrier(timeout=_BOOTSTRAP_TIMEOUT_S)
        return {
            node.id: await _hash_node_content(node, config)
            for node, config in zip(nodes, configs, strict=True)
        }


async def _hash_node_content(node: Node, config: Config) -> ContentDigest:
    """Take a snapshot of a running node, and hash its content."""
    path = config.data_dir.with_suffix(".snap")
    backup = await node.database.backup()
    try:
        with path.open("wb") as file:
            for chunk in backup:
                file.write(chunk)

                # Yield to the nodes, which share this event loop.
                await asyncio.sleep(0)
    finally:
        backup.close()
    try:
        return await asyncio.to_thread(_hash_snapshot, path, OsFileSystem().open(path))
    finally:
        path.unlink()


def _hash_snapshot(path: Path, file: ReadableFile) -> ContentDigest:
    hasher = _SnapshotHasher()
    check_backup(path, file, hasher.feed)
    hasher.finish()
    custom_digest = None if hasher.custom_state_bytes is None else hasher.custom_state_hash.hexdigest()
    return ContentDigest(hasher.hashed_key_count, hasher.keys_hash.hexdigest(), custom_digest)


class _SnapshotHasher(SnapshotChecker):
    """A snapshot checker that hashes the custom state and all keys except leased keys and shard metadata."""

    def __init__(self) -> None:
        super().__init__()
        self.hashed_key_count = 0
        self.keys_hash = hashlib.sha256()
        self.custom_state_hash = hashlib.sha256()

    def _visit_custom_payload(self, payload: bytes) -> None:
        self.custom_state_hash.update(payload)

    def _visit_row(self, key: bytes, row: bytes) -> None:
        """Hash one key and its ``row``, which is the key's encoded value and metadata."""
        super()._visit_row(key, row)
        if not unpack_lease_id(row) and not key.startswith(GROUP_ROWS_PREFIX):
            self.hashed_key_count += 1
            self.keys_hash.update(b"%d %d " % (len(key), len(row)) + key + row)
