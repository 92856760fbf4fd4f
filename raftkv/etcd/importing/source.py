"""A read-only gRPC client for the running etcd cluster that is being imported."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.etcd.formats.messages import POOL, Fields, Message, ProtobufCodec
from raftkv.etcd.formats.snapshot_file import KeyVersion, key_value_to_row
from raftkv.etcd.importing.errors import EtcdSourceError, ImportFailed
from raftkv.etcd.importing.grpc_call import call_grpc

_CODEC = ProtobufCodec()
# gRPC status codes.
_OUT_OF_RANGE = 11
_UNAUTHENTICATED = 16
# The type of a watch event.
_DELETE = 1


class EtcdSource:
    """Reads from a running etcd. Failed calls raise ``EtcdSourceError``. Pass ``user=""`` for no login."""

    def __init__(self, urls: Sequence[str], tls: TlsSettings, user: str, password: str) -> None:
        # Calls go to the first URL. The list is rotated after a failure.
        self._urls = list(urls)
        self._tls_settings = tls
        self._tls = TlsContextLoader(tls)
        self._credentials = {"name": user, "password": password} if user else None
        self._token = ""
        # 0 until a response has included the id.
        self._cluster_id = 0

    def fetch_revision(self, at: int = 0) -> int:
        """Return etcd's current revision. If ``at`` is given, fail unless that revision is readable."""
        # The key is arbitrary: only the response header is needed.
        return int(self._call_unary("KV.Range", key=b"\0", revision=at).header.revision)

    def find_compact_revision(self, low: int, high: int) -> int:
        """Find the revision of etcd's last compaction, by binary search between ``low`` and ``high``."""

        def is_readable(revision: int) -> bool:
            try:
                return bool(self.fetch_revision(at=max(1, revision)))
            except EtcdSourceError as error:
                if error.code != _OUT_OF_RANGE:
                    raise
                return False

        return low if is_readable(low) else low + bisect_left(range(low, high), True, key=is_readable)

    def fetch_lease_ttls(self, cached: dict[int, int]) -> dict[int, int]:
        """Return the TTLs in seconds, by lease id. Those in ``cached``, an earlier result, are reused."""
        ttls = {
            lease.ID: cached.get(lease.ID)
            or self._call_unary("Lease.LeaseTimeToLive", ID=lease.ID).grantedTTL
            for lease in self._call_unary("Lease.LeaseLeases").leases
        }
        # A TTL of 0 means that the lease has ended since it was listed.
        return {lease: ttl for lease, ttl in ttls.items() if ttl}

    @property
    def uses_tls(self) -> bool:
        return self._urls[0].startswith("https:")

    def requires_certificates(self) -> bool:
        """Return whether the member that last responded rejects clients without a certificate."""
        if not (self.uses_tls and self._tls_settings.cert):
            return False
        try:
            tls_without_certificate = TlsSettings(self._tls_settings.ca)
            EtcdSource(self._urls[:1], tls_without_certificate, user="", password="").fetch_revision()
        except EtcdSourceError as error:
            # Without a certificate, etcd aborts the TLS handshake (code 0: no response). If the source is
            # itself a raftkv cluster, it rejects the call instead.
            return error.code in (0, _UNAUTHENTICATED)
        return False

    def has_accounts(self) -> bool:
        return bool(self._call_unary("Auth.UserList").users or self._call_unary("Auth.RoleList").roles)

    def stream_snapshot(self) -> Iterator[Message]:
        # This linearizable read ensures that the member has applied all acknowledged writes.
        self.fetch_revision()
        return self._call_streaming("Maintenance.Snapshot", {})

    def watch_changes(self, after_revision: int) -> Iterator[list[KeyVersion]]:
        """Yield the changes of all keys after ``after_revision``, one list per revision.

        Raises ``ImportFailed`` if etcd has already compacted some of them.
        """
        # A unary call refreshes the auth token if necessary.
        self.fetch_revision()
        # NB: don't start at ``after_revision + 1``. If etcd has compacted at exactly that revision, it omits
        # the revision's deletions.
        request = {"create_request": {"key": b"\0", "range_end": b"\0", "start_revision": after_revision}}
        for message in self._call_streaming("Watch.Watch", request):
            if message.compact_revision:
                raise ImportFailed("etcd has compacted changes that weren't copied yet. Run the import again")
            if message.canceled:
                raise EtcdSourceError(f"etcd cancelled the watch: {message.cancel_reason}")
            for revision, events in groupby(message.events, key=lambda event: event.kv.mod_revision):
                if revision > after_revision:
                    yield [
                        (
                            revision,
                            sub_revision,
                            event.kv.key,
                            None if event.type == _DELETE else key_value_to_row(event.kv, sub_revision),
                        )
                        for sub_revision, event in enumerate(events)
                    ]

    def _call_unary(self, method: str, **request: Any) -> Message:
        """Make a unary call. After a failure, move on to the next member and authenticate again."""
        # Try each member, and then the first one again, whose only problem may have been an expired token.
        for tries_left in range(len(self._urls), -1, -1):
            try:
                if self._credentials and not self._token:
                    (login,) = self._call_streaming("Auth.Authenticate", self._credentials)
                    self._token = login.token
                (response,) = self._call_streaming(method, request)
                return response
            except EtcdSourceError as error:
                if error.code == _OUT_OF_RANGE or not tries_left:
                    raise
                self._token, self._urls = "", [*self._urls[1:], self._urls[0]]
        raise AssertionError("the last try raises")

    def _call_streaming(self, name: str, request: Fields) -> Iterator[Message]:
        """Call a method such as ``KV.Range`` once on the current member, and yield its responses."""
        method = POOL.FindMethodByName(f"etcdserverpb.{name}")
        url = self._urls[0]
        path = f"/etcdserverpb.{name.replace('.', '/')}"
        encoded = _CODEC.encode(method.input_type, request)
        try:
            for response in call_grpc(url, self._tls, path, encoded, self._token):
                message = _CODEC.decode(method.output_type, response)
                self._check_cluster_id(url, message.header.cluster_id)
                yield message
        except EtcdSourceError as error:
            # Add a hint to authentication errors, such as "user name is empty".
            if "user name" not in str(error) and "permission denied" not in str(error):
                raise
            hint = "Use --etcd-user or --etcd-cert, for a user with the role root"
            raise EtcdSourceError(f"{error}. {hint}", error.code) from None
        except OSError as error:
            raise EtcdSourceError(f"can't reach etcd at {url}: {error}") from None
        except ValueError:
            hint = "Use etcd's client port (usually 2379), and https:// if it has TLS"
            raise EtcdSourceError(f"{url} doesn't respond like etcd over gRPC. {hint}") from None

    def _check_cluster_id(self, url: str, cluster_id: int) -> None:
        """Remember the first cluster id, and reject any other. 0 means that the response has no id."""
        self._cluster_id = self._cluster_id or cluster_id
        if cluster_id not in (0, self._cluster_id):
            raise EtcdSourceError(f"{url} doesn't belong to the cluster that is being imported")
