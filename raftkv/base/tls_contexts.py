"""The factory for all of raftkv's TLS contexts, so that all accept the same certificates.

``ssl.create_default_context`` rejects CAs that lack optional extensions, such as a CA from a plain
``openssl req -x509``. raftkv accepts them, and a trusted CA that isn't a root CA, like Go and therefore etcd.
"""

import ssl
from pathlib import Path

MALFORMED_PEM = (
    "isn't valid PEM. If you joined several files, check that each BEGIN and END marker has its own line"
)


def create_tls_context[ContextT: ssl.SSLContext](
    cls: type[ContextT], ca: str | Path | None, *, is_server: bool = False
) -> ContextT:
    """Create a context that requires a peer certificate. A client context also verifies the host name.

    ``ca`` is a PEM file with the trusted CAs. "" selects the system's CAs, and None loads no CAs yet. Raises
    ``OSError``, which includes ``ssl.SSLError``.
    """
    context = cls(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    # Disable session resumption, because it would skip client certificate verification.
    if is_server:
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    if ca:
        context.load_verify_locations(ca)
    elif ca is not None:
        context.load_default_certs()
    return context
