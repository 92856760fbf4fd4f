"""All TLS contexts have the same settings on every Python."""

from __future__ import annotations

import re
import ssl
from pathlib import Path

import raftkv
from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.transport.tls.certificates import load_tls_contexts
from tests.support.certificates import files_of, node_files


def test_no_context_has_the_defaults_of_this_python() -> None:
    """They differ between versions, so a test with real connections would only fail on some."""
    contexts = load_tls_contexts(files_of(node_files()))
    of_clients = [TlsContextLoader(TlsSettings(ca)).get_context() for ca in ("", str(node_files().ca))]
    for context in (
        contexts.client_port,
        contexts.grpc_port,
        contexts.peer_port,
        contexts.outgoing,
        *of_clients,
    ):
        assert context.verify_flags == ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
        assert context.minimum_version == ssl.TLSVersion.TLSv1_2
    creating = re.compile(r"create_default_context\(|SSLContext\(|ssl\.PROTOCOL_TLS")
    files = Path(raftkv.__file__).parent.rglob("*.py")
    assert [each.name for each in files if creating.search(each.read_text("utf-8"))] == ["tls_contexts.py"]
