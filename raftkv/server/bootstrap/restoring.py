"""How a node with ``--restore-from`` finds its cluster: it creates it from a backup, but only once.

- The id of a cluster that a restore has created begins with a mark (``base/restore_fingerprint.py``). So each
  member knows that the restore is done, even one that has joined later. A node without that data hears it
  from any member.
- If no member has the mark any more, a receipt next to the backup (``backup/receipts.py``) or the data that a
  later restore has replaced shows that the restore was done. The node then refuses to start.
- The backup is restored next to the old data (``storage/staging.py``), which stays as it is until all initial
  members have the same restored data, and have created the cluster.
- An age, or the end of a backup that grows, is another moment for each member. If their data differs, they
  restore a common moment (``rules.choose_common_restore_time``).
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from zlib import crc32

import msgspec

from raftkv.base.logs import get_logger
from raftkv.config import Config
from raftkv.consensus.lineage import MAX_REPLACED_IDS
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap import joining
from raftkv.server.bootstrap.discovery import ClusterDiscovery
from raftkv.server.bootstrap.initial_members import BootstrapPhase, ClusterExistsError, RestorePointMismatch
from raftkv.server.bootstrap.rules import (
    BootstrapMessage,
    BootstrapRejected,
    InitialMember,
    RestorePoint,
    build_local_member,
    decode_bootstrap_message,
    encode_bootstrap_message,
)
from raftkv.storage.bootstrap import load_or_create_identity
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity, random_id, read_identity
from raftkv.storage.segment import EXIT_UNUSABLE, translate_disk_errors
from raftkv.storage.staging import (
    STAGING_NAME,
    discard_staged,
    maybe_install_staged,
    recent_cluster_ids,
    replaced_cluster_ids,
)

logger = get_logger(__name__)

EXIT_NO_BACKUP = 66  # sysexits EX_NOINPUT

_MARKER_NAME = "RESTORE"
_RECEIPT_TIMEOUT_S = 20.0


class _RestoreMarker(msgspec.Struct, frozen=True):
    """What the staged data was restored from. It is written last."""

    mark: str
    moment: RestorePoint


class _SubprocessFailed(ChildProcessError):
    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class RestoreInProgress:
    """What the node tells others while it reads the backup."""

    is_ready = False

    def __init__(self) -> None:
        self.waiting_for = {"the backup": "it is being restored"}

    def handle_bootstrap_request(self, request: bytes) -> None:
        return None


async def restore_or_join(
    config: Config,
    files: FileSystem,
    discovery: AbstractAsyncContextManager[ClusterDiscovery],
    on_waiting: Callable[[BootstrapPhase], None] = lambda waiting: None,
) -> NodeIdentity:
    """Like ``joining.join_or_bootstrap``, after the restore that ``config`` asks for, unless that is done already."""
    maybe_install_staged(files, config.data_dir)
    identity = read_identity(files, config.data_dir)
    if not config.restore_from or (identity and identity.cluster_id.startswith(config.restore_mark)):
        discard_staged(config.data_dir)
        return await joining.join_or_bootstrap(config, files, discovery, on_waiting)
    async with discovery as others:
        identity = await _StartupRestore(config, files, others, on_waiting).run()
    maybe_install_staged(files, config.data_dir)
    return identity


async def restore_in_subprocess(config: Config, directory: Path, moment: str) -> str:
    """Fill ``directory`` from the backup at ``moment``; "" means its end. Returns the restored moment, or ""
    if the backup has only one. Raises ``FatalNodeError``: 73 if the disk is full, else 66.

    It runs ``raftkv restore``, because a process can be stopped at any time, and returns all its memory.
    """
    options = {
        "data-dir": directory,
        "id": config.node_id,
        "cluster": ",".join(f"{node}={address}" for node, address in config.cluster.items()),
        "to": moment or None,
        "group": config.restore_group or None,
        "bump-revision": config.restore_bump_revision,
        "unless-receipt": _receipt_name(config),
        "output": "json",
    }
    arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
    try:
        output = await _run_python_module("raftkv", "restore", *arguments, "--", config.restore_from)
    except _SubprocessFailed as error:
        is_disk_full = error.exit_code == EXIT_UNUSABLE
        raise _restore_error(str(error), EXIT_UNUSABLE if is_disk_full else EXIT_NO_BACKUP) from None
    done = msgspec.json.decode(output)
    for warning in done["warnings"]:
        text = warning.replace("--bump-revision", "--restore-bump-revision")
        logger.warning("The restore has a warning", warning=text)
    return str(done["backup"].get("moment", ""))


async def write_restore_receipt(config: Config) -> None:
    """Record next to the backup that the restore is done, or log why that failed."""
    try:
        async with asyncio.timeout(_RECEIPT_TIMEOUT_S):
            await _run_python_module("raftkv.backup.receipts", config.restore_from, _receipt_name(config))
    except OSError as error:
        logger.warning(
            "The restore can't be recorded next to the backup. Remove the restore options, because they "
            "would restore it again if all disks were lost",
            reason=str(error) or "no response",
        )


def _receipt_name(config: Config) -> str:
    """Return the name of this restore's receipt. It includes the first member's address, which tells apart
    clusters that restore the same backup, also after scaling.
    """
    address = str(config.cluster[min(config.cluster)])
    return f"{config.restore_mark}-{crc32(address.encode()):08x}"


async def _run_python_module(module: str, *arguments: str) -> bytes:
    """Return the output of a Python module. Raises ``_SubprocessFailed`` with its message if it fails."""
    command = [sys.executable, "-P", "-m", module, *arguments]
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    try:
        output, errors = await child.communicate()
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if child.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("Error: ")[2]
        raise _SubprocessFailed(reason or f"{module} ended with status {child.returncode}", child.returncode)
    return output


def _restore_error(reason: str, exit_code: int = EXIT_NO_BACKUP) -> FatalNodeError:
    return FatalNodeError(
        f"the backup can't be restored, so this node doesn't start. Its data wasn't changed. {reason}",
        exit_code,
    )


class _StartupRestore:
    def __init__(
        self,
        config: Config,
        files: FileSystem,
        others: ClusterDiscovery,
        on_waiting: Callable[[BootstrapPhase], None],
    ) -> None:
        self._config = config
        self._files = files
        self._discovery = others
        self._on_waiting = on_waiting
        self._staging_dir = config.data_dir / STAGING_NAME

    async def run(self) -> NodeIdentity:
        """Return the identity of the staged directory, once it belongs to the restored cluster."""
        config = self._config
        files = self._files
        replaces = recent_cluster_ids(files, config.data_dir, MAX_REPLACED_IDS)
        try:
            moment = self._read_staged_restore_point() or await self._restore_to_staging(
                await self._choose_restore_time()
            )
            while True:
                identity = load_or_create_identity(files, self._staging_dir, config.node_id)
                try:
                    identity = await joining.bootstrap_cluster(
                        config,
                        files,
                        identity,
                        self._discovery,
                        self._on_waiting,
                        directory=self._staging_dir,
                        restore_point=moment,
                        replaces=replaces,
                    )
                except RestorePointMismatch as other:
                    moment = await self._restore_to_staging(other.restore_time)
                else:
                    await write_restore_receipt(config)
                    return identity
        except ClusterExistsError as rejected:
            logger.info("The restore was done earlier, so this node joins its cluster")
            discard_staged(config.data_dir)
            with translate_disk_errors(self._staging_dir, "creating the directory"):
                files.make_directory(self._staging_dir)
            identity = load_or_create_identity(files, self._staging_dir, config.node_id)
            return joining.join_existing_cluster(
                config, files, identity, rejected.cluster_id, self._staging_dir
            )

    def _read_staged_restore_point(self) -> RestorePoint | None:
        """Return the moment of the data that an earlier start has staged for this restore, or None."""
        with suppress(OSError, ValueError):
            note = msgspec.json.decode(
                self._files.read(self._staging_dir / _MARKER_NAME), type=_RestoreMarker
            )
            if note.mark == self._config.restore_mark and read_identity(self._files, self._staging_dir):
                return note.moment
        return None

    async def _choose_restore_time(self) -> str:
        """Return the moment to restore, or "" for the end. Raises ``ClusterExistsError`` if the restored cluster
        exists.
        """
        config = self._config
        mark = self._config.restore_mark
        own = build_local_member(config, NodeIdentity(config.node_id, random_id(self._files)))

        async def ask(address: str) -> BootstrapMessage | None:
            try:
                return decode_bootstrap_message(
                    await self._discovery.query_initial_member(address, encode_bootstrap_message(own))
                )
            except (OSError, ValueError):
                return None

        moments = []
        addresses = [str(address) for node, address in config.cluster.items() if node != own.node]
        for answer in await asyncio.gather(*map(ask, addresses)):
            if isinstance(answer, BootstrapRejected) and answer.cluster_id.startswith(mark):
                raise ClusterExistsError(answer, own)
            if isinstance(answer, InitialMember) and answer.restore == mark and answer.moment:
                moments.append(answer.moment)
        return "" if config.restores_latest else min(moments, default=config.restore_at)

    async def _restore_to_staging(self, wanted: str) -> RestorePoint:
        config = self._config
        reading = RestoreInProgress()
        replaced = replaced_cluster_ids(self._files, config.data_dir)
        if any(each.startswith(config.restore_mark) for each in replaced):
            raise _restore_error(
                "These options have restored it before, and a later restore has replaced that data. Remove "
                "them to keep the current data. To restore anyway, set --restore-name (RAFTKV_RESTORE_NAME) "
                "to a new value on all members"
            )
        logger.info("Restoring the backup", backup=config.restore_from, moment=wanted or "latest")
        discard_staged(config.data_dir)
        async with self._discovery.serve_while_waiting(reading):
            self._on_waiting(reading)
            moment = RestorePoint(
                await restore_in_subprocess(config, self._staging_dir, wanted), is_end=not wanted
            )
        path = self._staging_dir / _MARKER_NAME
        with translate_disk_errors(path, "writing the file"):
            file = self._files.create(path)
            try:
                file.append(msgspec.json.encode(_RestoreMarker(config.restore_mark, moment)))
                file.sync()
            finally:
                file.close()
            self._files.sync_directory(self._staging_dir)
        logger.info("Restored the backup", moment=moment.time or "its only one")
        return moment
