"""Tests that all TLS contexts have the same settings on every Python version."""

import re
import ssl
from pathlib import Path

import pytest

import raftkv
from raftkv.client.http.tls import TlsContextLoader, TlsSettings
from raftkv.transport.tls.certificates import load_tls_contexts
from tools.harness.certificates import node_files, to_tls_files


@pytest.mark.slow
def test_all_tls_contexts_use_fixed_verify_flags_and_minimum_version() -> None:
    """Python's defaults vary by version, so a test with real connections would only fail on some."""
    contexts = load_tls_contexts(to_tls_files(node_files()))
    client_contexts = [TlsContextLoader(TlsSettings(ca)).get_context() for ca in ("", str(node_files().ca))]
    for context in (
        contexts.client_port,
        contexts.grpc_port,
        contexts.peer_port,
        contexts.outgoing,
        *client_contexts,
    ):
        assert context.verify_flags == ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
        assert context.minimum_version == ssl.TLSVersion.TLSv1_2
    creating = re.compile(r"create_default_context\(|SSLContext\(|ssl\.PROTOCOL_TLS")
    files = Path(raftkv.__file__).parent.rglob("*.py")
    assert [path.name for path in files if creating.search(path.read_text("utf-8"))] == ["tls_contexts.py"]
