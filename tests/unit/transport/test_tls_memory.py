"""Tests that a closed TLS connection frees OpenSSL's memory without garbage collection."""

import ssl
import weakref
from unittest.mock import Mock

from raftkv.transport.tls.connection import TlsConnection


def test_lost_connection_frees_ssl_object_immediately() -> None:
    connection = TlsConnection(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Mock())
    connection.connection_made(Mock())
    state = weakref.ref(connection.get_extra_info("ssl_object"))
    connection.connection_lost(None)
    assert state() is None
    assert connection.get_extra_info("peercert") is None
    connection.write(b"late")
    connection.close()
