"""Loading of a node's TLS certificates and root tokens, whose files may be replaced while it runs.

A root token is a bearer token with all permissions.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.base.logs import get_logger
from raftkv.base.secret_files import ReloadableSecret
from raftkv.base.tokens import read_tokens
from raftkv.config import Config
from raftkv.errors import FatalNodeError
from raftkv.transport.tls.certificates import CertificateNotYetValid, TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader

logger = get_logger(__name__)

_CERTIFICATE_RETRY_DELAY_S = 1.0

# The number of retries at startup if the certificate isn't valid yet.
_MAX_CERTIFICATE_RETRIES = 60


class NodeSecrets:
    """A node's current TLS certificates and root tokens."""

    def __init__(self, config: Config) -> None:
        """Load the files that ``config`` names. Raises ValueError if a file can't be used."""
        # None without TLS.
        self.certificates: CertificateReloader | None = None

        # Called after the root token file has been reloaded. ``NodeRuntime`` assigns the callback.
        self.on_new_root_tokens: Callable[[tuple[str, ...]], None] = lambda tokens: None
        self._root_token_reloader: _RootTokenReloader | None = None
        if config.tls_cert and config.tls_key and config.tls_ca:
            files = TlsFiles(config.tls_cert, config.tls_key, config.tls_ca)
            self.certificates = CertificateReloader(files, config.peer_host, config.client_url)
        if config.root_token_file is not None:
            self._root_token_reloader = _RootTokenReloader(config.root_token_file, self)
        # The configured secrets, each of which reloads its own files.
        self.reloaders: list[ReloadableSecret[Any]] = [
            secret for secret in (self.certificates, self._root_token_reloader) if secret
        ]

    @classmethod
    async def load(cls, config: Config) -> Self:
        """Load the secrets, waiting up to a minute for a certificate that isn't valid yet.

        Raises ``FatalNodeError`` (exit code 78).
        """
        retries = 0
        while True:
            try:
                return cls(config)
            except ValueError as error:
                if not isinstance(error, CertificateNotYetValid) or retries == _MAX_CERTIFICATE_RETRIES:
                    raise FatalNodeError(str(error), EXIT_CONFIG) from None
                if not retries:
                    logger.warning("Waiting for the certificate to become valid", reason=str(error))
            retries += 1
            await asyncio.sleep(_CERTIFICATE_RETRY_DELAY_S)

    def root_tokens(self) -> tuple[str, ...]:
        """Return the root tokens, or an empty tuple without ``--root-token-file``.

        The node accepts any of the tokens, and uses the first to authenticate to other nodes.
        """
        return () if self._root_token_reloader is None else self._root_token_reloader.current

    def request_reload(self) -> None:
        """Request an immediate reload of the files, for example on SIGHUP."""
        for secret in self.reloaders:
            secret.request_reload()

    async def watch_files(self) -> None:
        """Reload the files whenever they change, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for secret in self.reloaders:
                tasks.create_task(secret.watch_files())


class _RootTokenReloader(ReloadableSecret[tuple[str, ...]]):
    def __init__(self, path: Path, secrets: NodeSecrets) -> None:
        self._path = path
        self._secrets = secrets
        super().__init__("root tokens", [path])

    def _load(self) -> tuple[str, ...]:
        return read_tokens(self._path)

    def _activate(self, loaded: tuple[str, ...]) -> None:
        self.current = loaded
        self._secrets.on_new_root_tokens(loaded)
        logger.info("Loaded the new root tokens", tokens=len(loaded))
