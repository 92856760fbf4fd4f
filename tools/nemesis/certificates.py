"""The certificates of a round's nodes, which are replaced while the nodes run, and the root token."""

import os
from collections.abc import Sequence
from pathlib import Path
from secrets import token_hex
from types import TracebackType
from typing import Self

from raftkv.cli.admin.certificates import CertificateAuthority
from tools.harness.access import CA_VARIABLE, TOKEN_VARIABLE
from tools.nemesis.hosts import Host


class RoundCredentials:
    """The TLS files and root token of a round.

    Inside its ``with`` block, clients use TLS and the token, as do child processes that are started there.
    """

    def __init__(self, directory: Path, hosts: Sequence[Host]) -> None:
        self._ca = CertificateAuthority(directory / "tls")
        self._addresses = [host.ip for host in hosts]
        self.files: tuple[Path, Path, Path]  # certificate, key and CA
        self.token_file = directory / "root.token"
        self.token_file.write_text(token_hex(32))
        self.renew()

    def renew(self) -> None:
        issued = self._ca.issue_node_cert(["node", *self._addresses])
        self.files = issued.certificate, issued.key, issued.ca

    def __enter__(self) -> Self:
        os.environ[CA_VARIABLE] = str(self._ca.path)
        os.environ[TOKEN_VARIABLE] = self.token_file.read_text()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        del os.environ[CA_VARIABLE], os.environ[TOKEN_VARIABLE]
