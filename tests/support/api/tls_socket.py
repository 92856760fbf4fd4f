"""A blocking TLS connection that supports half-close, unlike ``ssl.SSLSocket``."""

import io
import socket
import ssl
from contextlib import suppress


class TlsSocket(io.RawIOBase):
    """A TLS wrapper with the subset of socket methods that tests use."""

    def __init__(self, raw_socket: socket.socket, context: ssl.SSLContext, host: str = "127.0.0.1") -> None:
        self._raw_socket = raw_socket
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            try:
                self.tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self._receive()
        self._flush()

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._raw_socket.sendall(self._outgoing.read())

    def _receive(self) -> None:
        self._flush()
        data = self._raw_socket.recv(65_536)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def sendall(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[self.tls.write(view) :]
        self._flush()

    def shutdown(self, how: int) -> None:
        """Close the sending side of the connection."""
        with suppress(ssl.SSLError):
            self.tls.unwrap()
        self._flush()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        while True:
            try:
                data = self.tls.read(len(buffer))
                buffer[: len(data)] = data
                return len(data)
            except ssl.SSLWantReadError:
                self._receive()
            except ssl.SSLEOFError, ssl.SSLZeroReturnError:
                return 0

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def close(self) -> None:
        self._raw_socket.close()
        super().close()
