"""A running etcd that is being imported, used through its JSON gateway. Nothing here changes it."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import Any

import urllib3
from urllib3.exceptions import HTTPError

from raftkv.client.http.tls import Tls, TlsSettings
from raftkv.etcd.formats.json_format import Json
from raftkv.etcd.formats.messages import POOL, Fields, Message
from raftkv.etcd.formats.snapshot_file import Version, row_of
from raftkv.etcd.importing.errors import ImportFailed, SourceError

_JSON = Json()
_TIMEOUT_S = 10.0
_OUT_OF_RANGE = 11
_DELETE = 1


class Source:
    """Its methods raise ``SourceError``. ``user``: "" if etcd needs none."""

    def __init__(self, urls: Sequence[str], tls: TlsSettings, user: str, password: str) -> None:
        self._urls = list(urls)
        self._settings, self._tls = tls, Tls(tls)
        self._login = {"name": user, "password": password} if user else None
        self._token = ""
        self._cluster_id = 0

    def revision(self, at: int = 0) -> int:
        """The current one. ``at``: fail if this one can't be read."""
        return int(self._call("KV.Range", "kv/range", key=b"\0", revision=at).header.revision)

    def compacted(self, low: int, high: int) -> int:
        """The revision of its last compaction, within these bounds."""

        def is_kept(revision: int) -> bool:
            try:
                return bool(self.revision(at=max(1, revision)))
            except SourceError as error:
                if error.code != _OUT_OF_RANGE:
                    raise
                return False

        return low if is_kept(low) else low + bisect_left(range(low, high), True, key=is_kept)

    def leases(self, known: dict[int, int]) -> dict[int, int]:
        """The TTL of each, in seconds. ``known``: an earlier result."""
        ttls = {
            each.ID: known.get(each.ID)
            or self._call("Lease.LeaseTimeToLive", "lease/timetolive", ID=each.ID).grantedTTL
            for each in self._call("Lease.LeaseLeases", "lease/leases").leases
        }
        return {lease: ttl for lease, ttl in ttls.items() if ttl}

    @property
    def encrypts(self) -> bool:
        return self._urls[0].startswith("https:")

    def requires_certificates(self) -> bool:
        """Whether the member that has just responded rejects a client without one."""
        if not (self.encrypts and self._settings.cert):
            return False
        stranger = Source(self._urls, TlsSettings(self._settings.ca), "", "")
        try:
            with stranger._request("GET", f"{self._urls[0]}/version") as response:
                return response.status != 200
        except (OSError, HTTPError):
            return True

    def has_accounts(self) -> bool:
        return bool(
            self._call("Auth.UserList", "auth/user/list").users
            or self._call("Auth.RoleList", "auth/role/list").roles
        )

    def snapshot(self) -> Iterator[Message]:
        self.revision()  # the member has all acknowledged writes then
        return self._stream("Maintenance.Snapshot", "maintenance/snapshot", {})

    def changes(self, after: int) -> Iterator[list[Version]]:
        """Those of each later revision. Raises ``ImportFailed`` if some are lost."""
        self.revision()  # renews the token
        # NB: not from ``after + 1``. If that is the revision of a compaction, etcd leaves out its deletions.
        request = {"create_request": {"key": b"\0", "range_end": b"\0", "start_revision": after}}
        for message in self._stream("Watch.Watch", "watch", request):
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

    def _call(self, method: str, path: str, **request: Any) -> Message:
        """Tries each member, and authenticates again if necessary."""
        for tries_left in range(len(self._urls), -1, -1):
            try:
                if self._login and not self._token:
                    (login,) = self._stream("Auth.Authenticate", "auth/authenticate", self._login)
                    self._token = login.token
                (response,) = self._stream(method, path, request)
                return response
            except SourceError as error:
                if error.code == _OUT_OF_RANGE or not tries_left:
                    raise
                self._token, self._urls = "", [*self._urls[1:], self._urls[0]]
        raise AssertionError("the last try raises")

    def _stream(self, name: str, path: str, request: Fields) -> Iterator[Message]:
        method, url = POOL.FindMethodByName(f"etcdserverpb.{name}"), self._urls[0]
        headers = {"Authorization": self._token} if self._token else {}
        try:
            body = _JSON.encode(method.input_type, request)
            with self._request("POST", f"{url}/v3/{path}", body, headers) as response:
                for line in (
                    response if method.server_streaming and response.status == 200 else [response.read()]
                ):
                    document = json.loads(line)
                    if response.status != 200 or "error" in document:
                        raise _rejection(url, document)
                    message = _JSON.read(method.output_type, document.get("result", document))
                    self._check_cluster(url, message.header.cluster_id)
                    yield message
        except (OSError, HTTPError) as error:
            raise SourceError(f"can't reach etcd at {url}: {error.__cause__ or error}") from None
        except (ValueError, AttributeError, TypeError):
            hint = "Use etcd's client port (usually 2379), and don't turn off --enable-grpc-gateway"
            raise SourceError(f"{url} doesn't respond like etcd. {hint}") from None

    @contextmanager
    def _request(
        self, method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Iterator[urllib3.BaseHTTPResponse]:
        """One attempt, on a connection of its own. The body of the response is read as it arrives."""
        tls = self._tls.context() if url.startswith("https:") else None
        with (
            urllib3.PoolManager(timeout=_TIMEOUT_S, retries=False, ssl_context=tls) as pool,
            pool.request(method, url, body=body, headers=headers, preload_content=False) as response,
        ):
            yield response

    def _check_cluster(self, url: str, cluster_id: int) -> None:
        self._cluster_id = self._cluster_id or cluster_id
        if cluster_id not in (0, self._cluster_id):
            raise SourceError(f"{url} belongs to another cluster than the one that is being imported")


def _rejection(url: str, document: dict[str, Any]) -> SourceError:
    error = document["error"] if isinstance(document.get("error"), dict) else document
    hint = ". Use --etcd-user" if "user name" in str(error.get("message")) else ""
    return SourceError(f"etcd at {url}: {error.get('message')}{hint}", error.get("code", 0))
