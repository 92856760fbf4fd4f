"""The secrets of a node: its certificates and its root tokens. Their files may be replaced while it runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from raftkv.base.logs import get_logger
from raftkv.base.secret_files import ReloadableSecret
from raftkv.base.tokens import read_tokens
from raftkv.config import EXIT_CONFIG, Config
from raftkv.errors import FatalNodeError
from raftkv.transport.tls.certificates import CertificateNotYetValid, TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader

logger = get_logger(__name__)

_RETRY_S = 1.0

# At the start, the node retries this often if its certificate isn't valid yet.
_MAX_RETRIES = 60


class NodeSecrets:
    def __init__(self, config: Config) -> None:
        """Load the files that ``config`` names. Raises ValueError if a file can't be used."""
        # This is None without TLS.
        self.certificates: CertificateReloader | None = None

        self.on_new_root_tokens: Callable[[tuple[str, ...]], None] = lambda tokens: None
        self._root_tokens: _RootTokenFile | None = None
        if config.tls_cert and config.tls_key and config.tls_ca:
            files = TlsFiles(config.tls_cert, config.tls_key, config.tls_ca)
            self.certificates = CertificateReloader(files, config.peer_host)
        if config.root_token_file is not None:
            self._root_tokens = _RootTokenFile(config.root_token_file, self)
        self.files: list[ReloadableSecret[Any]] = [
            each for each in (self.certificates, self._root_tokens) if each
        ]

    @classmethod
    async def load(cls, config: Config) -> Self:
        """Load the secrets, and wait up to a minute for a certificate that isn't valid yet. Raises
        ``FatalNodeError`` (78).
        """
        retries = 0
        while True:
            try:
                return cls(config)
            except ValueError as error:
                if not isinstance(error, CertificateNotYetValid) or retries == _MAX_RETRIES:
                    raise FatalNodeError(str(error), EXIT_CONFIG) from None
                if not retries:
                    logger.warning("Waiting for the certificate to become valid", reason=str(error))
            retries += 1
            await asyncio.sleep(_RETRY_S)

    def root_tokens(self) -> tuple[str, ...]:
        """Return the root tokens. All are accepted, and the first is sent to other nodes. There are none
        without ``--root-token-file``.
        """
        return () if self._root_tokens is None else self._root_tokens.current

    def reload(self) -> None:
        """Load the files again now, as on SIGHUP."""
        for each in self.files:
            each.request_reload()

    async def watch_files(self) -> None:
        """Load the files again whenever they change, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for each in self.files:
                tasks.create_task(each.watch_files())


class _RootTokenFile(ReloadableSecret[tuple[str, ...]]):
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
