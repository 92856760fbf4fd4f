"""Sends etcd's data to a cluster, in the parts that ``state_machine/engine/etcd/importing.py`` describes."""

from __future__ import annotations

import mmap
import queue
import secrets
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import IO, Any

from raftkv.client.errors import Unreachable
from raftkv.client.sync.client import Client
from raftkv.errors import BadRequest
from raftkv.etcd.formats.json_format import JsonCodec
from raftkv.etcd.formats.messages import find_message_class
from raftkv.etcd.formats.snapshot_file import EtcdSnapshot, KeyVersion
from raftkv.etcd.importing.errors import EtcdSourceError, ImportFailed
from raftkv.etcd.importing.security_check import (
    SecuritySettings,
    find_security_downgrades,
    probe_security_settings,
)
from raftkv.etcd.importing.source import EtcdSource
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.cost import SHORT_WORK
from raftkv.state_machine.commands.etcd import (
    ANY_IMPORT,
    BeginImport,
    CompactImport,
    EtcdImport,
    FinishImport,
    FollowImport,
    ImportChanges,
    ImportLeases,
    ImportPart,
)
from raftkv.state_machine.store.lease import MIN_TTL_MS
from raftkv.state_machine.store.row import to_stored_key

_PART_CHANGES = SHORT_WORK // 2

# A part with only one revision may have this many changes.
_REVISION_CHANGES = SHORT_WORK
_PART_BYTES = 1 << 20

# A change has this size besides its key and row.
_CHANGE_BYTES = 20

# Leases and compactions are checked at this interval, because no watch reports them.
_CHECK_INTERVAL_S = 1.0
_POLL_S = 0.1

# Catching up fails after this time without any progress.
_CATCH_UP_TIMEOUT_S = 30.0
_QUEUED_REVISIONS = 500

ChangeQueue = queue.Queue[list[KeyVersion] | Exception]
AdvanceProgress = Callable[[int], None]
ShowProgress = Callable[[str, int | None], AbstractContextManager[AdvanceProgress]]
"""Begins a long step, given its unit and its total, if known. ``AdvanceProgress`` gets each further amount."""


@contextmanager
def open_snapshot(file: IO[bytes], name: str) -> Iterator[EtcdSnapshot]:
    """Opens a snapshot file. Raises ``ImportFailed`` if it is damaged, even if that shows within
    the block.
    """
    try:
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            yield EtcdSnapshot(data)
    except ValueError as error:
        raise ImportFailed(f"can't import {name}: {error}") from None


def finish_pending_import(client: Client) -> int:
    """Finish the import of another process. Returns the store's revision."""
    return client.imports.send(encode(EtcdImport(ANY_IMPORT, 1, FinishImport()))).revision


class EtcdImporter:
    """One import from etcd. Call ``load_snapshot``, optionally ``follow_changes``, and then ``finish``.

    These methods raise ``ImportFailed`` and ``RaftkvError``.
    """

    def __init__(self, client: Client, progress: ShowProgress, notify: Callable[[str], None]) -> None:
        """``say`` gets warnings and notes for the operator, as they arise."""
        # Everything up to this revision of etcd is copied.
        self.revision = 1
        self.change_count = self.user_count = self.role_count = 0
        self.leases: dict[int, int] = {}  # TTLs in seconds
        self.requires_credentials = False
        # This lists what wasn't imported, and why.
        self.skipped: list[str] = []
        # These say where the copy is less protected than etcd.
        self.warnings: list[str] = []
        self._client = client
        self._progress = progress
        self._notify = notify
        self._import_id = 1 + secrets.randbits(62)
        self._part_number = 0
        self._compact_revision = 0

    @contextmanager
    def download_snapshot(self, source: EtcdSource) -> Iterator[EtcdSnapshot]:
        """Downloads and opens a snapshot of a running etcd.

        Only a snapshot has the passwords, and the positions of old keys within their revisions.
        """
        with tempfile.TemporaryFile() as file:
            with self._progress("bytes downloaded", None) as advance:
                for message in source.stream_snapshot():
                    advance(file.write(message.blob))
            file.flush()
            with open_snapshot(file, "the snapshot of etcd") as snapshot:
                yield snapshot

    def load_snapshot(self, snapshot: EtcdSnapshot, source: EtcdSource | None = None) -> None:
        """Imports a snapshot. ``source`` is the etcd that it came from, or None if it came from a file."""
        self._accounts_snapshot = snapshot
        while self._send_part(BeginImport()):
            pass
        self._warn_if_less_protected(snapshot, source)
        self._compact(snapshot.compact_revision)
        self._sync_leases(snapshot.leases)
        with self._progress("changes imported", snapshot.version_count) as advance:
            self._import_versions(snapshot.iter_versions(), advance)
        self._send_part(FollowImport())

    def _warn_if_less_protected(self, snapshot: EtcdSnapshot, source: EtcdSource | None) -> None:
        """Warns of lost protection before any key is copied, so that the operator can still stop
        the import.
        """
        of_connections = () if source is None else (source.requires_certificates(), source.uses_tls)
        etcd = SecuritySettings(snapshot.requires_credentials, *of_connections)
        own = probe_security_settings(self._client)
        self.warnings = find_security_downgrades(etcd, own)
        for warning in self.warnings:
            self._notify(f"Warning: {warning}.")
        if etcd.requires_credentials and not own.requires_credentials:
            self._notify(
                "Warning: etcd requires credentials, but raftkv doesn't until the import is finished. To "
                "protect it meanwhile, start its nodes with --root-token-file.",
            )

    def finish(self) -> None:
        self._send_part(FinishImport())
        if self._accounts_snapshot.users or self._accounts_snapshot.roles:
            self._notify("Copying users and roles. If this is interrupted, run it again with --only-users.")
            self.copy_accounts(self._accounts_snapshot, may_exist=False)

    # -- parts ---------------------------------------------------------------------------------------------

    def _send_part(self, part: ImportPart) -> bool:
        """Sends a part of the import. Returns whether it must be sent again."""
        self._part_number += 1
        return self._client.imports.send(encode(EtcdImport(self._import_id, self._part_number, part))).more

    def _compact(self, revision: int) -> None:
        if revision > self._compact_revision:
            self._send_part(CompactImport(revision))
            self._compact_revision, self.revision = revision, max(self.revision, revision)

    def _sync_leases(self, leases: dict[int, int]) -> None:
        changed = [(lease, MIN_TTL_MS) for lease in self.leases if lease not in leases]
        changed += [
            (lease, max(1, ttl) * 1000) for lease, ttl in leases.items() if self.leases.get(lease) != ttl
        ]
        for at in range(0, len(changed), _PART_CHANGES):
            self._send_part(ImportLeases(changed[at : at + _PART_CHANGES]))
        self.leases = leases

    def _import_versions(
        self, versions: Iterable[KeyVersion], advance: AdvanceProgress = lambda _: None
    ) -> None:
        for part in _split_into_parts(versions):
            self._send_part(ImportChanges(part))
            self.revision = max(self.revision, part[-1][0])
            self.change_count += len(part)
            advance(len(part))

    # -- following -----------------------------------------------------------------------------------------

    def follow_changes(self, source: EtcdSource, switch: threading.Event) -> None:
        """Copy changes until ``switch`` is set, and then those that etcd has made by then."""
        changes = ChangeQueue(_QUEUED_REVISIONS)
        failure = ""
        threading.Thread(target=_watch_source, args=(source, self.revision, changes), daemon=True).start()
        while not switch.is_set():
            until_s = time.monotonic() + _CHECK_INTERVAL_S
            while time.monotonic() < until_s and not switch.is_set():
                self._import_queued_changes(changes)
            try:
                self._sync_compaction_and_leases(source)
                before, failure = failure, ""
            except EtcdSourceError as error:
                before, failure = failure, f"{error}. Retrying."
            if failure != before:
                self._notify(failure or "etcd responds again.")
        try:
            self._catch_up(source, changes)
        except EtcdSourceError as error:
            raise ImportFailed(
                f"{error}. Changes after revision {self.revision} may be missing, so raftkv stays "
                "read-only. Run the import again, or accept this with: raftkv import finish"
            ) from None

    def _catch_up(self, source: EtcdSource, changes: ChangeQueue) -> None:
        if source.has_accounts() or self._accounts_snapshot.users or self._accounts_snapshot.roles:
            # The users and roles may have changed since the first snapshot.
            with self.download_snapshot(source) as snapshot:
                self._accounts_snapshot = snapshot
        last = source.fetch_revision()
        progress_s = time.monotonic()
        while self.revision < last:
            if self._import_queued_changes(changes):
                progress_s = time.monotonic()
            elif time.monotonic() > progress_s + _CATCH_UP_TIMEOUT_S:
                raise EtcdSourceError("etcd doesn't send its latest changes")
        self._sync_compaction_and_leases(source)
        if source.fetch_revision() > self.revision:
            self.skipped.append(f"changes after revision {self.revision}: a client still writes to etcd")

    def _sync_compaction_and_leases(self, source: EtcdSource) -> None:
        self._compact(source.find_compact_revision(self._compact_revision, self.revision))
        self._sync_leases(source.fetch_lease_ttls(self.leases))

    def _import_queued_changes(self, changes: ChangeQueue) -> bool:
        """Copy the revisions that have arrived. Returns whether there were any."""
        versions: list[KeyVersion] = []
        with suppress(queue.Empty):
            while len(versions) < _PART_CHANGES:
                found = changes.get(block=not versions, timeout=_POLL_S)
                if isinstance(found, Exception):
                    raise found
                versions += found
        self._import_versions(versions)
        return bool(versions)

    # -- users and roles: they come last, because they may change in etcd until then ---------------------

    def copy_accounts(self, snapshot: EtcdSnapshot, *, may_exist: bool) -> None:
        """Copies users and roles. ``may_exist`` says that an earlier attempt has created some of them."""
        self._accounts_may_exist = may_exist
        added = {"root"}
        for role in snapshot.roles:
            name = role.name.decode("utf-8", "replace")
            if self._apply_account_change(f"role {name}", "role/add", "NewRole", name=name):
                self.role_count += 1
                added.add(name)
                for each in role.keyPermission:
                    given = {"permType": each.permType, "key": each.key, "range_end": each.range_end}
                    self._apply_account_change(
                        f"a permission of {name}", "role/grant", "GrantedPermission", name=name, perm=given
                    )
        for user in snapshot.users:
            name = user.name.decode("utf-8", "replace")
            stored = b64encode(user.password).decode()
            password: dict[str, Any] = {"options": {"no_password": not stored}, "hashedPassword": stored}
            if self._apply_account_change(f"user {name}", "user/add", "NewUser", name=name, **password):
                self.user_count += 1
                # NB: grant only imported roles. Another role of the same name may permit more.
                for role in sorted(added.intersection(user.roles)):
                    self._apply_account_change(
                        f"role {role} of {name}", "user/grant", "GrantedRole", user=name, role=role
                    )
        if snapshot.requires_credentials:
            self.requires_credentials = self._apply_account_change(
                "that credentials are required", "enable", "Nothing"
            )

    def _apply_account_change(self, what: str, path: str, kind: str, **fields: Any) -> bool:
        body = JsonCodec().encode(find_message_class(f"etcdserverpb.{kind}").DESCRIPTOR, fields)
        try:
            self._client.imports.change_account(path, body, may_exist=self._accounts_may_exist)
        except (BadRequest, Unreachable) as error:
            self.skipped.append(f"{what}: {error}")
            return False
        return True


def _split_into_parts(versions: Iterable[KeyVersion]) -> Iterator[list[tuple[int, bytes, bytes | None]]]:
    """Divides versions into the parts of an import. A revision is split only if it is larger than a part."""
    part: list[tuple[int, bytes, bytes | None]] = []

    # ``whole`` and ``whole_bytes`` measure the complete revisions in ``part``.
    size_bytes = whole = whole_bytes = 0
    for revision, _, key, row in versions:
        if not key:
            raise ImportFailed(f"etcd's data is damaged: revision {revision} has an empty key")
        if part and part[-1][0] != revision:
            whole = len(part)
            whole_bytes = size_bytes
        more_bytes = len(key) + len(row or b"") + _CHANGE_BYTES
        while part and (
            len(part) >= (_PART_CHANGES if whole else _REVISION_CHANGES)
            or size_bytes + more_bytes > _PART_BYTES
        ):
            yield part[: whole or None]
            part, size_bytes = (part[whole:], size_bytes - whole_bytes) if whole else ([], 0)
            whole = 0
        part.append((revision, to_stored_key(key), row))
        size_bytes += more_bytes
    if part:
        yield part


def _watch_source(source: EtcdSource, after: int, changes: ChangeQueue) -> None:
    try:
        while True:
            # The stream also fails after some seconds without a change.
            with suppress(EtcdSourceError):
                for versions in source.watch_changes(after):
                    changes.put(versions)
                    after = versions[0][0]
            time.sleep(_POLL_S)
    except Exception as error:
        changes.put(error)
