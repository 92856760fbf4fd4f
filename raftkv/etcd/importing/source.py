"""A running etcd that is being imported, read over gRPC. Nothing here changes it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from raftkv.client.http.tls import Tls, TlsSettings
from raftkv.etcd.formats.messages import POOL, Fields, Message, Protobuf
from raftkv.etcd.formats.snapshot_file import Version, row_of
from raftkv.etcd.importing.errors import ImportFailed, SourceError
from raftkv.etcd.importing.grpc_call import call

_FORMAT = Protobuf()
_OUT_OF_RANGE = 11
_UNAUTHENTICATED = 16
_DELETE = 1


class Source:
    """Reads from a running etcd. Its methods raise ``SourceError``. ``user`` is "" if etcd needs none."""

    def __init__(self, urls: Sequence[str], tls: TlsSettings, user: str, password: str) -> None:
        self._urls = list(urls)
        self._settings = tls
        self._tls = Tls(tls)
        self._login = {"name": user, "password": password} if user else None
        self._token = ""
        self._cluster_id = 0

    def revision(self, at: int = 0) -> int:
        """Returns etcd's current revision. Fails if the revision ``at`` is given, and can't be read."""
        return int(self._call("KV.Range", key=b"\0", revision=at).header.revision)

    def compacted(self, low: int, high: int) -> int:
        """Returns the revision of etcd's last compaction, within these bounds."""

        def is_kept(revision: int) -> bool:
            try:
                return bool(self.revision(at=max(1, revision)))
            except SourceError as error:
                if error.code != _OUT_OF_RANGE:
                    raise
                return False

        return low if is_kept(low) else low + bisect_left(range(low, high), True, key=is_kept)

    def leases(self, known: dict[int, int]) -> dict[int, int]:
        """Returns the TTL of each lease, in seconds. TTLs in ``known``, an earlier result, aren't
        read again.
        """
        ttls = {
            each.ID: known.get(each.ID) or self._call("Lease.LeaseTimeToLive", ID=each.ID).grantedTTL
            for each in self._call("Lease.LeaseLeases").leases
        }
        return {lease: ttl for lease, ttl in ttls.items() if ttl}

    @property
    def encrypts(self) -> bool:
        return self._urls[0].startswith("https:")

    def requires_certificates(self) -> bool:
        """Returns whether the member that has just responded rejects a client without a certificate."""
        if not (self.encrypts and self._settings.cert):
            return False
        try:
            Source(self._urls[:1], TlsSettings(self._settings.ca), "", "").revision()
        except SourceError as error:
            # Without a certificate, etcd ends the handshake, and raftkv rejects the call.
            return error.code in (0, _UNAUTHENTICATED)
        return False

    def has_accounts(self) -> bool:
        return bool(self._call("Auth.UserList").users or self._call("Auth.RoleList").roles)

    def snapshot(self) -> Iterator[Message]:
        # After this read, the member has all acknowledged writes.
        self.revision()
        return self._stream("Maintenance.Snapshot", {})

    def changes(self, after: int) -> Iterator[list[Version]]:
        """Yields the changes of each revision after ``after``. Raises ``ImportFailed`` if some are lost."""
        # This call renews the token.
        self.revision()
        # NB: not from ``after + 1``. If that is the revision of a compaction, etcd leaves out its deletions.
        request = {"create_request": {"key": b"\0", "range_end": b"\0", "start_revision": after}}
        for message in self._stream("Watch.Watch", request):
            if message.compact_revision:
                raise ImportFailed("etcd has compacted changes that weren't copied yet. Run the import again")
            if message.canceled:
                raise SourceError(f"etcd has ended the watch: {message.cancel_reason}")
            for revision, events in groupby(message.events, key=lambda event: event.kv.mod_revision):
                if revision > after:
                    yield [
                        (revision, at, each.kv.key, None if each.type == _DELETE else row_of(each.kv, at))
                        for at, each in enumerate(events)
                    ]

    def _call(self, method: str, **request: Any) -> Message:
        """Makes a call with one response. Tries each member, and authenticates again if necessary."""
        for tries_left in range(len(self._urls), -1, -1):
            try:
                if self._login and not self._token:
                    (login,) = self._stream("Auth.Authenticate", self._login)
                    self._token = login.token
                (response,) = self._stream(method, request)
                return response
            except SourceError as error:
                if error.code == _OUT_OF_RANGE or not tries_left:
                    raise
                self._token, self._urls = "", [*self._urls[1:], self._urls[0]]
        raise AssertionError("the last try raises")

    def _stream(self, name: str, request: Fields) -> Iterator[Message]:
        method = POOL.FindMethodByName(f"etcdserverpb.{name}")
        url = self._urls[0]
        path = f"/etcdserverpb.{name.replace('.', '/')}"
        encoded = _FORMAT.encode(method.input_type, request)
        try:
            for response in call(url, self._tls, path, encoded, self._token):
                message = _FORMAT.decode(method.output_type, response)
                self._check_cluster(url, message.header.cluster_id)
                yield message
        except SourceError as error:
            if "user name" not in str(error) and "permission denied" not in str(error):
                raise
            hint = "Use --etcd-user or --etcd-cert, for a user with the role root"
            raise SourceError(f"{error}. {hint}", error.code) from None
        except OSError as error:
            raise SourceError(f"can't reach etcd at {url}: {error}") from None
        except ValueError:
            hint = "Use etcd's client port (usually 2379), and https:// if it has TLS"
            raise SourceError(f"{url} doesn't respond like etcd over gRPC. {hint}") from None

    def _check_cluster(self, url: str, cluster_id: int) -> None:
        self._cluster_id = self._cluster_id or cluster_id
        if cluster_id not in (0, self._cluster_id):
            raise SourceError(f"{url} belongs to another cluster than the one that is being imported")
