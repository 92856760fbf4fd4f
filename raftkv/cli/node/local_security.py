"""How to reach the cluster of ``cli_options local``: what its nodes need, and what to tell the user."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

from raftkv.cli.admin.cert import load_or_create_ca
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE
from raftkv.client.http.tls import CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE
from raftkv.launcher import HOST


class SecuritySetup(NamedTuple):
    """The files and options that the nodes and the clients of a local cluster need."""

    # The certificate, the key and the CA of each node.
    tls: tuple[Path, Path, Path] | None = None

    # Further options for ``cli_options serve``.
    serve_options: tuple[str, ...] = ()

    # The options for curl, with a space before them.
    curl_options: str = ""

    # The options for ``cli_options``, with a space before them.
    cli_options: str = ""

    # The assignments of environment variables for all clients.
    variables: str = ""


NOT_SECURED = SecuritySetup()


def set_up_security(directory: Path, *, client_cert_auth: bool) -> SecuritySetup:
    """Create certificates and a root token in ``directory``. Clients of this process use them, too."""
    ca = load_or_create_ca(directory)
    node = ca.issue_node_cert([HOST])
    token = directory / "root.token"
    if not token.exists():
        token.touch(0o600)
        token.write_text(f"{token_hex(32)}\n", "ascii")
    options = [f"--root-token-file={token}"]
    files = {CA_VARIABLE: ca.path, TOKEN_FILE_VARIABLE: token}
    curl = f' --cacert {_shell_quote(ca.path)} -H "Authorization: Bearer $(cat {_shell_quote(token)})"'
    raftkv = f" --ca {_shell_quote(ca.path)} --token-file {_shell_quote(token)}"
    if client_cert_auth:
        _, certificate, key = ca.issue_user_cert("client")
        options.append("--client-cert-auth")
        files |= {CERT_VARIABLE: certificate, KEY_VARIABLE: key}
        curl += f" --cert {_shell_quote(certificate)} --key {_shell_quote(key)}"
        raftkv += f" --cert {_shell_quote(certificate)} --cert-key {_shell_quote(key)}"
    os.environ.update({name: str(path) for name, path in files.items()})
    variables = " ".join(f"{name}={_shell_quote(path)}" for name, path in files.items())
    return SecuritySetup((node.certificate, node.key, node.ca), tuple(options), curl, raftkv, variables)


def _shell_quote(path: Path) -> str:
    return shlex.quote(str(path.absolute()))
