"""The client side of ``raftkv import``: copies etcd's keys, history, leases and accounts to a cluster.

An import copies a snapshot, and can then follow etcd's changes until the operator cuts over to raftkv. Keys,
history and leases are sent as numbered commands, which ``state_machine/engine/etcd/importing.py`` applies.
"""

import mmap
import queue
import secrets
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from typing import IO, Any

from raftkv.client.errors import Unreachable
from raftkv.client.sync.client import Client, open_import_api
from raftkv.errors import BadRequest
from raftkv.features.etcd.formats.json_format import JsonCodec
from raftkv.features.etcd.formats.messages import get_message_class_by_name
from raftkv.features.etcd.formats.snapshot_file import EtcdSnapshotReader, KeyVersion
from raftkv.features.etcd.importing.comparison import find_difference
from raftkv.features.etcd.importing.errors import EtcdSourceError, ImportFailed
from raftkv.features.etcd.importing.security_check import (
    SecuritySettings,
    find_security_downgrades,
    probe_security_settings,
    reject_open_target,
)
from raftkv.features.etcd.importing.source import EtcdSourceClient
from raftkv.protocol.limits import MIN_TTL_MS
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.cost import SHORT_COMMAND_COST
from raftkv.state_machine.commands.etcd import (
    WILDCARD_IMPORT_ID,
    BeginImport,
    CompactImport,
    EtcdImport,
    FinishImport,
    FollowImport,
    ImportChanges,
    ImportLeases,
    ImportPart,
)
from raftkv.state_machine.store.row import to_stored_key

# Limits the changes or leases per command, so that an import doesn't noticeably delay other clients.
_MAX_BATCH_CHANGES = SHORT_COMMAND_COST // 2

# A command that contains only one revision may have this many changes instead.
_MAX_SINGLE_REVISION_CHANGES = SHORT_COMMAND_COST
_MAX_BATCH_BYTES = 1 << 20

# Overhead per change, in addition to its key and row.
_CHANGE_OVERHEAD_BYTES = 20

# Polling interval for leases and compactions, which watches don't report.
_SYNC_INTERVAL_S = 1.0
# How long to wait for a queued revision, and before reconnecting the watch.
_WATCH_POLL_INTERVAL_S = 0.1

# The final catch-up fails if it makes no progress for this long.
_CATCH_UP_TIMEOUT_S = 30.0
_MAX_QUEUED_REVISIONS = 500

# Marks a lease as ended. It is below 1 s, the shortest TTL that is sent for a live lease.
_ENDED_LEASE_TTL_MS = MIN_TTL_MS

_EMPTY_PROTOBUF_MESSAGE = "Nothing"

# (revision, key, row). The row is the packed value and metadata, or None for a deletion.
_Change = tuple[int, bytes, bytes | None]

# Carries one revision per item from the watch thread, or the exception that stopped the thread.
ChangeQueue = queue.Queue[list[KeyVersion] | Exception]
ProgressCallback = Callable[[int], None]
ProgressDisplayFactory = Callable[[str, int | None], AbstractContextManager[ProgressCallback]]
"""Opens a progress display, given a label such as "bytes downloaded" and the total, if known.

The display yields a callback that advances it by an amount.
"""


@contextmanager
def open_snapshot(file: IO[bytes], name: str) -> Iterator[EtcdSnapshotReader]:
    """Open a snapshot file.

    Raises ``ImportFailed`` if the file is corrupt, even if that is only detected inside the ``with`` block.
    """
    try:
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            yield EtcdSnapshotReader(data)
    except ValueError as error:
        raise ImportFailed(f"can't import {name}: {error}") from None


def finish_pending_import(client: Client) -> int:
    """Finish an import that another process started, and return the store's revision."""
    command = EtcdImport(import_id=WILDCARD_IMPORT_ID, part_number=1, part=FinishImport())
    return open_import_api(client).send(encode(command)).revision


class EtcdImporter:
    """Runs one import. Call ``import_snapshot`` first, and ``finish`` last.

    In between, for a running etcd, optionally call ``follow_changes``, and then ``verify_copy``. These
    methods raise ``ImportFailed`` and ``RaftkvError``.
    """

    def __init__(
        self, client: Client, show_progress: ProgressDisplayFactory, notify: Callable[[str], None]
    ) -> None:
        """Create an importer. ``notify`` receives warnings and status messages for the operator."""
        # The etcd revision up to which all changes have been copied. An empty etcd is at revision 1.
        self.copied_revision = 1
        self.change_count = self.user_count = self.role_count = 0
        self.lease_ttls_s: dict[int, int] = {}  # TTL in seconds, by lease id
        # A message for each item that wasn't imported, with the reason.
        self.skip_messages: list[str] = []
        # A message for each security feature that etcd uses and the target cluster doesn't.
        self.security_warnings: list[str] = []
        self._client = client
        self._show_progress = show_progress
        self._notify = notify
        # A random positive number that distinguishes this import's commands from those of any other.
        self._import_id = 1 + secrets.randbits(62)
        self._command_number = 0
        self._compact_revision = 0
        # The snapshot from which ``finish`` copies users and roles. Set by ``import_snapshot``.
        self._accounts_snapshot: EtcdSnapshotReader
        # Whether an earlier attempt may have created some of the users and roles.
        self._accounts_may_exist = False

    @contextmanager
    def download_snapshot(self, source: EtcdSourceClient) -> Iterator[EtcdSnapshotReader]:
        """Download and open a snapshot of a running etcd.

        Only a snapshot contains the password hashes, and the order of old keys within their revisions.
        """
        with tempfile.TemporaryFile() as file:
            with self._show_progress("bytes downloaded", None) as advance:
                for message in source.stream_snapshot():
                    advance(file.write(message.blob))
            file.flush()
            with open_snapshot(file, "the snapshot of etcd") as snapshot:
                yield snapshot

    def import_snapshot(self, snapshot: EtcdSnapshotReader, source: EtcdSourceClient | None = None) -> None:
        """Import a snapshot. ``source`` is the etcd that it came from, or None if it came from a file."""
        # The snapshot's users and roles stay readable after its file is closed.
        self._accounts_snapshot = snapshot
        self._check_target_security(snapshot, source)
        # Each ``BeginImport`` removes some of the data that an interrupted import has left behind.
        has_leftover_data = True
        while has_leftover_data:
            has_leftover_data = self._send_command(BeginImport())
        self._advance_compact_revision(snapshot.compact_revision)
        self._sync_leases(snapshot.lease_ttls_s)
        with self._show_progress("changes imported", snapshot.key_version_count) as advance:
            self._import_key_versions(snapshot.iter_key_versions(), advance)
        # Tell the cluster that the initial copy is complete.
        self._send_command(FollowImport())

    def _check_target_security(self, snapshot: EtcdSnapshotReader, source: EtcdSourceClient | None) -> None:
        """Raise ``ImportFailed`` if the target would expose etcd's keys, and warn of lesser differences."""
        etcd_settings = SecuritySettings(
            requires_credentials=snapshot.requires_credentials,
            requires_certificates=None if source is None else source.probe_client_cert_requirement(),
            uses_tls=None if source is None else source.uses_tls,
        )
        target_settings = probe_security_settings(self._client)
        reject_open_target(etcd_settings, target_settings)
        self.security_warnings = find_security_downgrades(etcd_settings, target_settings)
        for warning in self.security_warnings:
            self._notify(f"Warning: {warning}.")

    def verify_copy(self, source: EtcdSourceClient) -> None:
        """Raise ``ImportFailed`` unless the cluster has the keys that etcd has at ``copied_revision``."""
        try:
            self._ensure_source_has_copied_revision(source)
            with self._show_progress("keys compared", None) as advance:
                difference = find_difference(self._client, source, self.copied_revision, advance)
        except EtcdSourceError as error:
            raise ImportFailed(
                f"can't compare the copy with etcd at revision {self.copied_revision}: {error}. raftkv stays "
                "read-only. Stop the clients of etcd, so that it can't compact the copied revision, and run "
                "the import again. Or, if you are sure that etcd wasn't restored meanwhile, accept the copy "
                "with `raftkv import finish`, and then copy any users and roles with --only-users"
            ) from None
        if difference:
            raise _make_restored_error(
                f"the copy differs from etcd at revision {self.copied_revision}: {difference}"
            )

    def _ensure_source_has_copied_revision(self, source: EtcdSourceClient) -> None:
        revision = source.fetch_revision()
        if revision < self.copied_revision:
            raise _make_restored_error(f"etcd went back from revision {self.copied_revision} to {revision}")

    def finish(self) -> None:
        """Finish the import, which makes the store writable, and then copy users and roles."""
        self._send_command(FinishImport())
        if self._accounts_snapshot.users or self._accounts_snapshot.roles:
            self._notify("Copying users and roles. If this is interrupted, run it again with --only-users.")
            self.copy_accounts(self._accounts_snapshot, may_exist=False)

    # -- sending commands ----------------------------------------------------------------------------------

    def _send_command(self, part: ImportPart) -> bool:
        """Send the import's next command. Return whether it must be repeated to finish its work."""
        self._command_number += 1
        command = EtcdImport(self._import_id, self._command_number, part)
        return open_import_api(self._client).send(encode(command)).more

    def _advance_compact_revision(self, revision: int) -> None:
        if revision > self._compact_revision:
            self._send_command(CompactImport(revision))
            self._compact_revision = revision
            self.copied_revision = max(self.copied_revision, revision)

    def _sync_leases(self, lease_ttls_s: dict[int, int]) -> None:
        """Given the TTLs of all of etcd's leases by id, send those that changed since the last call."""
        changed_ttls_ms = [
            (lease_id, _ENDED_LEASE_TTL_MS) for lease_id in self.lease_ttls_s if lease_id not in lease_ttls_s
        ]
        changed_ttls_ms += [
            (lease_id, max(1, ttl_s) * 1000)
            for lease_id, ttl_s in lease_ttls_s.items()
            if self.lease_ttls_s.get(lease_id) != ttl_s
        ]
        for start in range(0, len(changed_ttls_ms), _MAX_BATCH_CHANGES):
            self._send_command(ImportLeases(changed_ttls_ms[start : start + _MAX_BATCH_CHANGES]))
        self.lease_ttls_s = lease_ttls_s

    def _import_key_versions(
        self, versions: Iterable[KeyVersion], advance: ProgressCallback = lambda _: None
    ) -> None:
        for changes in _split_into_batches(versions):
            self._send_command(ImportChanges(changes))
            last_revision, _, _ = changes[-1]
            self.copied_revision = max(self.copied_revision, last_revision)
            self.change_count += len(changes)
            advance(len(changes))

    # -- following -----------------------------------------------------------------------------------------

    def follow_changes(self, source: EtcdSourceClient, cutover: threading.Event) -> None:
        """Copy etcd's changes continuously until ``cutover`` is set, and then catch up one last time."""
        change_queue = ChangeQueue(_MAX_QUEUED_REVISIONS)
        # None while syncing succeeds. The operator is notified only when this changes.
        failure_message: str | None = None
        threading.Thread(
            target=_enqueue_source_changes, args=(source, self.copied_revision, change_queue), daemon=True
        ).start()
        while not cutover.is_set():
            next_sync_at_s = time.monotonic() + _SYNC_INTERVAL_S
            while time.monotonic() < next_sync_at_s and not cutover.is_set():
                self._import_queued_changes(change_queue)
            previous_failure_message = failure_message
            try:
                self._sync_compaction_and_leases(source)
                failure_message = None
            except EtcdSourceError as error:
                failure_message = f"{error}. Retrying."
            if failure_message != previous_failure_message:
                self._notify(failure_message or "etcd is responding again.")
        try:
            self._catch_up_for_cutover(source, change_queue)
        except EtcdSourceError as error:
            raise ImportFailed(
                f"{error}. Changes after revision {self.copied_revision} may be missing, so raftkv stays "
                "read-only. Run the import again, or accept this with: raftkv import finish"
            ) from None

    def _catch_up_for_cutover(self, source: EtcdSourceClient, change_queue: ChangeQueue) -> None:
        """Copy everything up to etcd's current revision, as the last step before the cutover."""
        if source.has_accounts() or self._accounts_snapshot.users or self._accounts_snapshot.roles:
            # The users and roles may have changed since the first snapshot.
            with self.download_snapshot(source) as snapshot:
                self._accounts_snapshot = snapshot
        target_revision = source.fetch_revision()
        last_progress_at_s = time.monotonic()
        while self.copied_revision < target_revision:
            if self._import_queued_changes(change_queue):
                last_progress_at_s = time.monotonic()
            elif time.monotonic() > last_progress_at_s + _CATCH_UP_TIMEOUT_S:
                raise EtcdSourceError("timed out waiting for etcd's latest changes")
        self._sync_compaction_and_leases(source)
        if source.fetch_revision() > self.copied_revision:
            self.skip_messages.append(
                f"changes after revision {self.copied_revision}: a client is still writing to etcd"
            )

    def _sync_compaction_and_leases(self, source: EtcdSourceClient) -> None:
        # This reports most restores immediately, instead of in ``verify_copy``, during the downtime.
        self._ensure_source_has_copied_revision(source)
        self._advance_compact_revision(
            source.find_compact_revision(self._compact_revision, self.copied_revision)
        )
        self._sync_leases(source.fetch_lease_ttls(self.lease_ttls_s))

    def _import_queued_changes(self, change_queue: ChangeQueue) -> bool:
        """Import a batch of queued revisions, and return whether there were any."""
        versions: list[KeyVersion] = []
        with suppress(queue.Empty):
            while len(versions) < _MAX_BATCH_CHANGES:
                # Wait only for the first revision.
                item = change_queue.get(block=not versions, timeout=_WATCH_POLL_INTERVAL_S)
                if isinstance(item, Exception):
                    raise item
                versions += item
        self._import_key_versions(versions)
        return bool(versions)

    # -- users and roles (copied last, because they can still change in etcd during the import) ------------

    def copy_accounts(self, snapshot: EtcdSnapshotReader, *, may_exist: bool) -> None:
        """Copy users and roles. Set ``may_exist`` if an earlier attempt may have created some of them."""
        self._accounts_may_exist = may_exist
        imported_roles = self._copy_roles(snapshot)
        self._copy_users(snapshot, imported_roles)
        if snapshot.requires_credentials:
            self._try_auth_request(
                "the requirement to authenticate", path="enable", message_name=_EMPTY_PROTOBUF_MESSAGE
            )

    def _copy_roles(self, snapshot: EtcdSnapshotReader) -> set[str]:
        """Copy the roles with their permissions. Return the names of those that users may be granted."""
        imported_roles = {"root"}
        for role in snapshot.roles:
            name = role.name.decode("utf-8", "replace")
            if self._try_auth_request(f"role {name}", path="role/add", message_name="NewRole", name=name):
                self.role_count += 1
                imported_roles.add(name)
                for permission in role.keyPermission:
                    fields = {
                        "permType": permission.permType,
                        "key": permission.key,
                        "range_end": permission.range_end,
                    }
                    self._try_auth_request(
                        f"a permission of {name}", "role/grant", "GrantedPermission", name=name, perm=fields
                    )
        return imported_roles

    def _copy_users(self, snapshot: EtcdSnapshotReader, imported_roles: set[str]) -> None:
        for user in snapshot.users:
            name = user.name.decode("utf-8", "replace")
            password_hash = b64encode(user.password).decode()
            password_fields: dict[str, Any] = {
                "options": {"no_password": not password_hash},
                "hashedPassword": password_hash,
            }
            if self._try_auth_request(f"user {name}", "user/add", "NewUser", name=name, **password_fields):
                self.user_count += 1
                # NB: grant only imported roles. An existing role with the same name may allow more.
                for role in sorted(imported_roles.intersection(user.roles)):
                    self._try_auth_request(
                        f"role {role} of {name}", "user/grant", "GrantedRole", user=name, role=role
                    )

    def _try_auth_request(self, description: str, path: str, message_name: str, **fields: Any) -> bool:
        """Call etcd's Auth API on the target cluster, and return whether the call succeeded.

        ``path`` is relative to ``/v3/auth/``. The request is the protobuf message ``message_name`` with these
        ``fields``. A failure is added to ``skip_messages``, labeled with ``description``.
        """
        body = JsonCodec().encode(
            get_message_class_by_name(f"etcdserverpb.{message_name}").DESCRIPTOR, fields
        )
        try:
            open_import_api(self._client).change_account(path, body, may_exist=self._accounts_may_exist)
        except (BadRequest, Unreachable) as error:
            self.skip_messages.append(f"{description}: {error}")
            return False
        return True


def _make_restored_error(symptom: str) -> ImportFailed:
    return ImportFailed(
        f"{symptom}. etcd was probably restored from a backup during the import. raftkv stays read-only, and "
        "its data isn't etcd's: keep the clients on etcd, and run the import again, which replaces the copy"
    )


def _split_into_batches(versions: Iterable[KeyVersion]) -> Iterator[list[_Change]]:
    """Yield one batch of changes per command. A revision is split only if it is too large by itself."""
    batch: list[_Change] = []
    batch_bytes = 0
    for revision, revision_versions in groupby(versions, key=itemgetter(0)):
        earlier_count = len(batch)
        earlier_bytes = batch_bytes
        for _revision, _sub_revision, key, row in revision_versions:
            if not key:
                raise ImportFailed(f"etcd's data is corrupt: revision {revision} has an empty key")
            change_bytes = len(key) + len(row or b"") + _CHANGE_OVERHEAD_BYTES
            max_batch_bytes = _MAX_BATCH_BYTES - change_bytes
            # If this change doesn't fit, flush the changes of earlier revisions.
            if earlier_count and (len(batch) >= _MAX_BATCH_CHANGES or batch_bytes > max_batch_bytes):
                yield batch[:earlier_count]
                batch = batch[earlier_count:]
                batch_bytes -= earlier_bytes
                earlier_count = 0
            # If this revision alone is too large, split it.
            if batch and (len(batch) >= _MAX_SINGLE_REVISION_CHANGES or batch_bytes > max_batch_bytes):
                yield batch
                batch = []
                batch_bytes = 0
            batch.append((revision, to_stored_key(key), row))
            batch_bytes += change_bytes
    if batch:
        yield batch


def _enqueue_source_changes(source: EtcdSourceClient, after_revision: int, change_queue: ChangeQueue) -> None:
    """Feed etcd's changes into the queue, reconnecting as needed. Runs in a daemon thread."""
    try:
        while True:
            # Errors are expected here, because the stream also times out after a few idle seconds.
            with suppress(EtcdSourceError):
                for versions in source.watch_changes(after_revision):
                    change_queue.put(versions)
                    # These versions share one revision. A reconnected watch resumes after it.
                    after_revision, _sub_revision, _key, _row = versions[0]
            time.sleep(_WATCH_POLL_INTERVAL_S)
    except Exception as error:
        change_queue.put(error)
