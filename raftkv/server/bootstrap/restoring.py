"""Restore at startup (``--restore-from``): bootstraps a cluster from a backup, but only once.

The backup is restored into a staging directory (``storage/staging.py``). The old data stays untouched until
all initial members (the nodes in ``--cluster``) have the same restored data and have created the cluster.

The option may stay set across restarts. A node without the restored data learns from any member that the
restore is done, and joins that cluster. If no such member is left, the remaining evidence is a receipt next
to the backup (``backup/receipts.py``), or the data that a later restore has moved aside. A node that finds
either refuses to start.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, closing, suppress
from pathlib import Path
from zlib import crc32

import msgspec

from raftkv.base.addresses import BadConfig
from raftkv.base.exit_codes import EXIT_NO_BACKUP, EXIT_UNUSABLE
from raftkv.base.logs import get_logger
from raftkv.base.timestamps import parse_time_or_age
from raftkv.config import Config
from raftkv.consensus.lineage import MAX_REPLACED_IDS
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap import joining
from raftkv.server.bootstrap.discovery import ClusterDiscovery
from raftkv.server.bootstrap.force_new_cluster import read_membership
from raftkv.server.bootstrap.initial_members import (
    BootstrapParticipant,
    ClusterExistsError,
    RestorePointMismatchError,
)
from raftkv.server.bootstrap.rules import (
    BootstrapMessage,
    BootstrapRejected,
    InitialMemberMessage,
    RestorePoint,
    build_local_member_info,
    decode_bootstrap_message,
    encode_bootstrap_message,
)
from raftkv.storage.backup import build_promotion_warnings
from raftkv.storage.bootstrap import load_or_create_identity
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity, generate_hex_id, read_identity
from raftkv.storage.segment import translate_disk_errors
from raftkv.storage.staging import (
    STAGING_NAME,
    discard_staged_data,
    maybe_install_staged_data,
    read_cluster_id_history,
    read_replaced_cluster_ids,
)

logger = get_logger(__name__)


_STAGING_MARKER_NAME = "RESTORE"
_RECEIPT_TIMEOUT_S = 20.0

# The restore time that selects everything in the backup.
_END_OF_BACKUP = ""


class _StagingCompleteMarker(msgspec.Struct, frozen=True):
    """The content of the marker file, which is written last and shows that the staged data is complete."""

    restore_fingerprint: str = msgspec.field(name="mark")
    restore_point: RestorePoint = msgspec.field(name="moment")


class _SubprocessFailedError(ChildProcessError):
    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class RestoringParticipant:
    """The ``BootstrapParticipant`` of a node that is reading the backup."""

    is_ready = False

    def __init__(self) -> None:
        self.waiting_for = {"the backup": "it is being restored"}

    def handle_bootstrap_request(self, request: bytes) -> None:
        # None tells the requesting member to retry.
        return None


async def restore_or_join(
    config: Config,
    files: FileSystem,
    discovery_context: AbstractAsyncContextManager[ClusterDiscovery],
    on_waiting: Callable[[BootstrapParticipant], None] = lambda phase: None,
) -> NodeIdentity:
    """Run the restore that ``config`` requests, and return the node's identity in the restored cluster.

    If no restore is requested, or the data directory already belongs to the restored cluster, delegate to
    ``joining.join_or_bootstrap``.
    """
    # Finish an installation of staged data that a crash has interrupted.
    maybe_install_staged_data(files, config.data_dir)
    identity = read_identity(files, config.data_dir)
    if not config.restore_from or (identity and _is_created_by_this_restore(config, identity.cluster_id)):
        discard_staged_data(config.data_dir)
        return await joining.join_or_bootstrap(config, files, discovery_context, on_waiting)
    _check_restore_time(config)
    async with discovery_context as discovery:
        identity = await _StartupRestorer(config, files, discovery, on_waiting).run()
    maybe_install_staged_data(files, config.data_dir)
    return identity


def _check_restore_time(config: Config) -> None:
    """Raise ``BadConfig`` for an invalid time.

    ``Config`` doesn't check it: once the restore is done, correcting the text would restore again.
    """
    try:
        if not config.restores_latest:
            parse_time_or_age(config.restore_at)
    except ValueError as error:
        raise BadConfig(f"--restore-at: {error}") from None


def _is_created_by_this_restore(config: Config, cluster_id: str) -> bool:
    """Return whether the cluster was created by the restore that ``config`` requests.

    A restored cluster's id starts with a fingerprint of the restore options, so even a member that joined
    later can tell.
    """
    return cluster_id.startswith(config.restore_mark)


async def restore_in_subprocess(config: Config, directory: Path, restore_time: str) -> str:
    """Restore the backup into ``directory`` as of ``restore_time``, which may be ``_END_OF_BACKUP``.

    Return the time that was restored, or "" if the backup covers only a single point in time. This runs
    ``raftkv restore`` as a subprocess, which can be killed at any time and releases all its memory on exit.

    Raises ``FatalNodeError`` if the subprocess fails. The exit code is ``EXIT_UNUSABLE`` if the subprocess
    exited with that code (e.g. on a full disk), and ``EXIT_NO_BACKUP`` otherwise.
    """
    options = {
        "data-dir": directory,
        "id": config.node_id,
        "cluster": ",".join(f"{node}={address}" for node, address in config.cluster.items()),
        "to": restore_time or None,
        "group": config.restore_group or None,
        "bump-revision": config.restore_bump_revision,
        # The subprocess fails if this receipt shows that the restore was already done.
        "unless-receipt": _build_receipt_name(config),
        "output": "json",
    }
    arguments = [f"--{name}={value}" for name, value in options.items() if value is not None]
    try:
        output = await _run_python_module("raftkv", "restore", *arguments, "--", config.restore_from)
    except _SubprocessFailedError as error:
        is_disk_full = error.exit_code == EXIT_UNUSABLE
        raise _make_restore_failed_error(
            str(error), EXIT_UNUSABLE if is_disk_full else EXIT_NO_BACKUP
        ) from None
    result = msgspec.json.decode(output)
    _log_promotion_warnings(result["warnings"], source="the backup")
    return str(result["backup"].get("moment", ""))


def _log_promotion_warnings(warnings: Iterable[str], source: str) -> None:
    for warning in warnings:
        logger.warning("The restore changes a member's role", reason=warning, according_to=source)


async def write_restore_receipt(config: Config) -> None:
    """Record next to the backup that the restore is done, or log why that failed."""
    try:
        async with asyncio.timeout(_RECEIPT_TIMEOUT_S):
            await _run_python_module(
                "raftkv.backup.receipts", config.restore_from, _build_receipt_name(config)
            )
    except OSError as error:
        logger.warning(
            "The restore can't be recorded next to the backup. Remove the restore options, because they "
            "would restore it again if all disks were lost",
            reason=str(error) or "no response",
        )


def _build_receipt_name(config: Config) -> str:
    """Return the name of the file that records this restore next to the backup (``backup/receipts.py``).

    The name includes a hash of an address, to distinguish clusters that restore the same backup. Only the
    address of the member with the lowest id is used, so that scaling the cluster doesn't change the name.
    """
    address = str(config.cluster[min(config.cluster)])
    return f"{config.restore_mark}-{crc32(address.encode()):08x}"


async def _run_python_module(module: str, *arguments: str) -> bytes:
    """Run a Python module in a subprocess, and return its stdout. Raises ``_SubprocessFailedError``."""
    # -P keeps the working directory out of the module search path.
    command = [sys.executable, "-P", "-m", module, *arguments]
    pipe = asyncio.subprocess.PIPE
    # A node ignores these settings, whether they are in the environment or in a config file.
    environment = os.environ | {"RAFTKV_DRY_RUN": "false", "RAFTKV_CHECK": "false"}
    child = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, env=environment)
    try:
        stdout, stderr = await child.communicate()
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if child.returncode:
        # Keep the text after the last "Error: ", or all of the output if there is none.
        _, _, reason = stderr.decode(errors="backslashreplace").strip().rpartition("Error: ")
        raise _SubprocessFailedError(
            reason or f"{module} ended with status {child.returncode}", child.returncode
        )
    return stdout


def _make_restore_failed_error(reason: str, exit_code: int = EXIT_NO_BACKUP) -> FatalNodeError:
    return FatalNodeError(
        f"the backup can't be restored, so this node doesn't start. Its data wasn't changed. {reason}",
        exit_code,
    )


class _StartupRestorer:
    """Restores a backup into the staging directory, and bootstraps a cluster from it."""

    def __init__(
        self,
        config: Config,
        files: FileSystem,
        discovery: ClusterDiscovery,
        on_waiting: Callable[[BootstrapParticipant], None],
    ) -> None:
        self._config = config
        self._files = files
        self._discovery = discovery
        self._on_waiting = on_waiting
        self._staging_dir = config.data_dir / STAGING_NAME

    async def run(self) -> NodeIdentity:
        """Create or join the restored cluster, and return the identity stored in the staging directory."""
        try:
            return await self._restore_and_bootstrap()
        except ClusterExistsError as error:
            logger.info("The restore was done earlier, so this node joins its cluster")
            return self._prepare_to_join(error.cluster_id)

    async def _restore_and_bootstrap(self) -> NodeIdentity:
        """Stage the backup's data, and create a cluster from it.

        Raises ``ClusterExistsError`` if the other members have already created that cluster.
        """
        config = self._config
        files = self._files
        old_cluster_ids = read_cluster_id_history(files, config.data_dir, MAX_REPLACED_IDS)
        # A learner may be newer than the backup. The old data may be corrupt, which mustn't stop a restore.
        with suppress(FatalNodeError, ValueError):
            old_membership = await joining.run_in_thread_shielded(
                lambda: read_membership(files, config.data_dir)
            )
            _log_promotion_warnings(build_promotion_warnings(old_membership, config.cluster), "the old data")
        restore_point = self._read_staged_restore_point()
        if restore_point is None:
            restore_point = await self._restore_to_staging(await self._choose_restore_time())

        # A relative time, or the end of a growing backup, resolves differently on each member. If their data
        # differs, they restore again at a common time (``rules.choose_common_restore_time``).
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
                    restore_point=restore_point,
                    replaced_cluster_ids=old_cluster_ids,
                )
            except RestorePointMismatchError as mismatch:
                restore_point = await self._restore_to_staging(mismatch.restore_time)
            else:
                await write_restore_receipt(config)
                return identity

    def _prepare_to_join(self, cluster_id: str) -> NodeIdentity:
        """Replace the staged data with an empty log, for a node that waits to be added to the cluster."""
        config = self._config
        files = self._files
        discard_staged_data(config.data_dir)
        with translate_disk_errors(self._staging_dir, "creating the directory"):
            files.make_directory(self._staging_dir)
        identity = load_or_create_identity(files, self._staging_dir, config.node_id)
        return joining.initialize_joining_node(config, files, identity, cluster_id, self._staging_dir)

    def _read_staged_restore_point(self) -> RestorePoint | None:
        """Return the restore point of data that an earlier startup staged for this restore, or None."""
        with suppress(OSError, ValueError):
            marker = msgspec.json.decode(
                self._files.read(self._staging_dir / _STAGING_MARKER_NAME), type=_StagingCompleteMarker
            )
            is_same_restore = marker.restore_fingerprint == self._config.restore_mark
            if is_same_restore and read_identity(self._files, self._staging_dir):
                return marker.restore_point
        return None

    async def _choose_restore_time(self) -> str:
        """Return the point in time to restore, or ``_END_OF_BACKUP``.

        Unless the end is requested, prefer the earliest time that another initial member has already
        restored. Raises ``ClusterExistsError`` if the restored cluster already exists.
        """
        config = self._config
        fingerprint = self._config.restore_mark
        # A query must identify its sender. No data is staged yet, so use a throwaway data directory id.
        local_member = build_local_member_info(
            config, NodeIdentity(config.node_id, generate_hex_id(self._files))
        )

        async def query_member(address: str) -> BootstrapMessage | None:
            try:
                request = encode_bootstrap_message(local_member)
                return decode_bootstrap_message(await self._discovery.query_initial_member(address, request))
            except OSError, ValueError:
                return None

        peer_times = []
        addresses = [str(address) for node, address in config.cluster.items() if node != local_member.node]
        for response in await asyncio.gather(*map(query_member, addresses)):
            if isinstance(response, BootstrapRejected) and _is_created_by_this_restore(
                config, response.cluster_id
            ):
                raise ClusterExistsError(response, local_member)
            if (
                isinstance(response, InitialMemberMessage)
                and response.restore_fingerprint == fingerprint
                and response.restored_time
            ):
                peer_times.append(response.restored_time)
        return _END_OF_BACKUP if config.restores_latest else min(peer_times, default=config.restore_at)

    async def _restore_to_staging(self, restore_time: str) -> RestorePoint:
        """Replace the staged data with the backup as of ``restore_time``, and then write the marker file."""
        config = self._config
        phase = RestoringParticipant()
        # The clusters whose data earlier restores have moved aside.
        replaced_cluster_ids = read_replaced_cluster_ids(self._files, config.data_dir)
        if any(_is_created_by_this_restore(config, cluster_id) for cluster_id in replaced_cluster_ids):
            raise _make_restore_failed_error(
                "These options have restored it before, and a later restore has replaced that data. Remove "
                "them to keep the current data. To restore anyway, set --restore-name (RAFTKV_RESTORE_NAME) "
                "to a new value on all members"
            )
        logger.info("Restoring the backup", backup=config.restore_from, moment=restore_time or "latest")
        discard_staged_data(config.data_dir)
        async with self._discovery.serve_during_bootstrap(phase):
            self._on_waiting(phase)
            restored_time = await restore_in_subprocess(config, self._staging_dir, restore_time)
            restore_point = RestorePoint(restored_time, is_end_of_backup=restore_time == _END_OF_BACKUP)
        self._mark_staging_complete(restore_point)
        logger.info("Restored the backup", moment=restore_point.time or "the backup's only point in time")
        return restore_point

    def _mark_staging_complete(self, restore_point: RestorePoint) -> None:
        """Durably record that the staged data is complete."""
        path = self._staging_dir / _STAGING_MARKER_NAME
        with translate_disk_errors(path, "writing the file"):
            with closing(self._files.create(path)) as file:
                file.append(
                    msgspec.json.encode(_StagingCompleteMarker(self._config.restore_mark, restore_point))
                )
                file.sync()
            self._files.sync_directory(self._staging_dir)
