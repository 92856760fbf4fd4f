"""Certificates and root token for ``raftkv local --secure``, and the options that use them."""

import os
import shlex
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

from raftkv.cli.admin.cert import load_or_create_ca
from raftkv.client.http.credentials import TOKEN_FILE_VARIABLE
from raftkv.client.http.tls import CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE
from raftkv.launcher import HOST


class LocalSecuritySettings(NamedTuple):
    """The files and options that the nodes and the clients of a local cluster need."""

    # Paths of the certificate, private key and CA certificate, which all nodes share.
    tls_paths: tuple[Path, Path, Path] | None = None

    # Extra options for ``raftkv serve``.
    serve_options: tuple[str, ...] = ()

    # Options for curl, with a leading space.
    curl_options: str = ""

    # Options for the ``raftkv`` CLI, with a leading space.
    cli_options: str = ""

    # Environment variables for all clients, as space-separated shell assignments.
    env_assignments: str = ""


NOT_SECURED = LocalSecuritySettings()


def set_up_security(directory: Path, *, client_cert_auth: bool) -> LocalSecuritySettings:
    """Create certificates and a root token in ``directory``, reusing an existing CA and token.

    With ``client_cert_auth``, the nodes also require a client certificate, so one is issued. The paths that
    clients need are exported to ``os.environ``, so that clients in this process use them.
    """
    ca = load_or_create_ca(directory)
    node_cert = ca.issue_node_cert([HOST])
    token_path = directory / "root.token"
    if not token_path.exists():
        token_path.touch(0o600)
        token_path.write_text(f"{token_hex(32)}\n", "ascii")
    serve_options = [f"--root-token-file={token_path}"]
    env_paths = {CA_VARIABLE: ca.path, TOKEN_FILE_VARIABLE: token_path}
    curl_options = (
        f' --cacert {_quote_absolute_path(ca.path)} -H "Authorization: Bearer $(cat '
        f'{_quote_absolute_path(token_path)})"'
    )
    cli_options = f" --ca {_quote_absolute_path(ca.path)} --token-file {_quote_absolute_path(token_path)}"
    if client_cert_auth:
        _, certificate, key = ca.issue_user_cert("client")
        serve_options.append("--client-cert-auth")
        env_paths |= {CERT_VARIABLE: certificate, KEY_VARIABLE: key}
        curl_options += f" --cert {_quote_absolute_path(certificate)} --key {_quote_absolute_path(key)}"
        cli_options += f" --cert {_quote_absolute_path(certificate)} --cert-key {_quote_absolute_path(key)}"
    os.environ.update({name: str(path) for name, path in env_paths.items()})
    env_assignments = " ".join(f"{name}={_quote_absolute_path(path)}" for name, path in env_paths.items())
    return LocalSecuritySettings(
        tls_paths=(node_cert.certificate, node_cert.key, node_cert.ca),
        serve_options=tuple(serve_options),
        curl_options=curl_options,
        cli_options=cli_options,
        env_assignments=env_assignments,
    )


def _quote_absolute_path(path: Path) -> str:
    return shlex.quote(str(path.absolute()))
