"""Requests to S3 that succeed on a slow link, and fail on a dead one. It needs the extra "backup".

- A request may take any time while data arrives. It fails after ``STALL_TIMEOUT_S`` without any.
- A download that breaks off is repeated, if the server still responds.
- Servers differ, so neither ranges nor bulk deletions are required.
- obstore doesn't tell how far an upload is. So a large upload gets much more time, and small requests check
  meanwhile that the server still responds.

The functions raise obstore's errors, which ``store_errors`` explains.
"""

from __future__ import annotations

import os
from concurrent.futures import wait
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlsplit

from obstore.exceptions import GenericError, PermissionDeniedError
from obstore.store import ObjectStore, S3Store

from raftkv.backup.errors import BackupError, translate_os_errors
from raftkv.base.threads import run_in_daemon_thread

if TYPE_CHECKING:
    from obstore import PutMode
    from obstore.store import RetryConfig

STALL_TIMEOUT_S = 30.0
PART_BYTES = 8 << 20
DOWNLOAD_ATTEMPTS = 4

# At 0.1 Mbit/s, a small upload ends within ``STALL_TIMEOUT_S``, and the upload of a part within ``_UPLOAD_TIMEOUT_S``.
_SMALL_UPLOAD_BYTES = 256 << 10
_UPLOAD_TIMEOUT_S = 1800.0
_UPLOAD_CONCURRENCY = 2

# obstore retries only briefly, because the callers try again and report each failure.
_RETRY_CONFIG: RetryConfig = {"retry_timeout": timedelta(seconds=5)}

# NB: obstore ignores these variables as soon as it is given any client option.
_CLIENT_ENV_VARS = (
    "ALLOW_HTTP",
    "ALLOW_INVALID_CERTIFICATES",
    "PROXY_URL",
    "PROXY_CA_CERTIFICATE",
    "PROXY_EXCLUDES",
)


def connect(url: str) -> S3Store:
    """Return the store for ``s3://BUCKET/PATH``, as the environment describes it. Raises ``BackupError``."""
    if not urlsplit(url).netloc:
        raise BackupError(f"{url} names no bucket. Use s3://BUCKET/PATH")
    _check_endpoint(url)
    return S3Store.from_url(
        url,
        client_options=_build_client_options(STALL_TIMEOUT_S),
        retry_config=_RETRY_CONFIG,
        conditional_put="etag",
        disable_bulk_delete=True,
    )


def download(store: ObjectStore, name: str) -> bytes:
    """Return an object that fits in memory."""
    for _ in range(DOWNLOAD_ATTEMPTS - 1):
        response = store.get(name)
        with suppress(GenericError):
            return bytes(response.bytes())
    return bytes(store.get(name).bytes())


def upload(store: ObjectStore, name: str, content: bytes | IO[bytes], mode: PutMode) -> None:
    """Store an object, which appears only when it is complete."""
    if not isinstance(store, S3Store) or (isinstance(content, bytes) and len(content) <= _SMALL_UPLOAD_BYTES):
        store.put(name, content, mode=mode)
        return
    patient = S3Store(
        prefix=store.prefix,
        config=store.config,
        client_options=_build_client_options(_UPLOAD_TIMEOUT_S),
        retry_config=_RETRY_CONFIG,
    )
    sent = run_in_daemon_thread(
        patient.put, name, content, mode=mode, chunk_size=PART_BYTES, max_concurrency=_UPLOAD_CONCURRENCY
    )
    while not wait([sent], STALL_TIMEOUT_S).done:
        # Any response shows that the link works.
        with suppress(FileNotFoundError, PermissionDeniedError):
            store.head(name)
    sent.result()


def _build_client_options(stall_s: float) -> Any:
    """Return the options for obstore's HTTP client.

    NB: obstore's ``read_timeout`` also counts the time in which the request is sent.
    """
    options: dict[str, object] = {"timeout": timedelta(days=1), "read_timeout": timedelta(seconds=stall_s)}
    options |= {name.lower(): value for name in _CLIENT_ENV_VARS if (value := os.environ.get(f"AWS_{name}"))}
    if path := os.environ.get("AWS_CA_BUNDLE"):
        with translate_os_errors(f"AWS_CA_BUNDLE names {path}, which can't be read"):
            options["root_certificate"] = certificates = Path(path).read_bytes()
        if b"-----BEGIN CERTIFICATE-----" not in certificates:
            raise BackupError(f"AWS_CA_BUNDLE names {path}, which has no certificate in the PEM format")
    return options


def _check_endpoint(url: str) -> None:
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"):
        if (endpoint := os.environ.get(name)) is None:
            continue
        parts = urlsplit(endpoint)
        if parts.scheme not in ("http", "https") or not parts.hostname or endpoint.split() != [endpoint]:
            raise BackupError(f"{url}: {name} must be a URL such as https://HOST:PORT, but is {endpoint!r}")
        if parts.scheme == "http" and "AWS_ALLOW_HTTP" not in os.environ:
            raise BackupError(f"{url}: {name} has no TLS. Use https, or set AWS_ALLOW_HTTP=true")
        return
