"""How to reach the cluster of ``raftkv local``: what its nodes need, and what to tell the user."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

from raftkv.cli.cert import trial_ca
from raftkv.client.credentials import TOKEN_FILE_VARIABLE
from raftkv.client.tls import CA_VARIABLE
from raftkv.testing.launcher import HOST


class SecuritySetup(NamedTuple):
    """What nodes and clients need."""

    tls: tuple[Path, Path, Path] | None = None  # of a node: certificate, key and CA
    token: Path | None = None  # file with the root token
    curl: str = ""  # options, with a space before them
    raftkv: str = ""
    variables: str = ""  # of the environment, for all clients


NOT_SECURED = SecuritySetup()


def secured(directory: Path) -> SecuritySetup:
    """Create certificates and a root token in ``directory``. Clients of this process use them, too."""
    ca = trial_ca(directory)
    issued = ca.issue_node([HOST])
    os.environ[CA_VARIABLE] = str(ca.path)
    token = directory / "root.token"
    if not token.exists():
        token.touch(0o600)
        token.write_text(f"{token_hex(32)}\n", "ascii")
    os.environ[TOKEN_FILE_VARIABLE] = str(token)
    path, token_path = shlex.quote(str(ca.path.absolute())), shlex.quote(str(token.absolute()))
    return SecuritySetup(
        (issued.certificate, issued.key, issued.ca),
        token,
        f' --cacert {path} -H "Authorization: Bearer $(cat {token_path})"',
        f" --ca {path} --token-file {token_path}",
        f"{CA_VARIABLE}={path} {TOKEN_FILE_VARIABLE}={token_path}",
    )
