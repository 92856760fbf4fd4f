"""Creates every TLS context of raftkv, so that all accept the same certificates on every Python.

``ssl.create_default_context`` doesn't: since Python 3.13, it rejects CAs that lack optional extensions, such
as that of a plain ``openssl req -x509``. Before, it rejected a CA that isn't a root. raftkv accepts both, as
Go and so etcd do.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import TypeVar

ContextT = TypeVar("ContextT", bound=ssl.SSLContext)


def create_tls_context(kind: type[ContextT], ca: str | Path | None, *, is_server: bool = False) -> ContextT:
    """Returns a context that requires the other end's certificate, and as a client checks its host name.

    ``ca`` is a file with the CAs to trust, in PEM format. "" means the system's CAs, and None means none yet.
    Raises ``OSError``, which includes ``ssl.SSLError``.
    """
    context = kind(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    # Sessions aren't resumed, because that would skip the verification of the client's certificate.
    if is_server:
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    if ca:
        context.load_verify_locations(ca)
    elif ca is not None:
        context.load_default_certs()
    return context
