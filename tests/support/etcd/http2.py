"""gRPC calls over raw HTTP/2, for behavior that a client library wouldn't produce."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import ngh2

from tests.support.api.node import RestNode
from tests.support.etcd.methods import METHODS


def new_client() -> ngh2.Connection:
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    return client


def start_call(client: ngh2.Connection, name: str, **headers: str) -> int:
    """Send the headers for a method such as "Put", and return the stream ID."""
    head = {":method": "POST", ":scheme": "http", ":authority": "x", ":path": METHODS[name].grpc_path}
    head |= {"content-type": "application/grpc", **headers}
    return client.send_request([(field.encode(), value.encode()) for field, value in head.items()])


@contextmanager
def open_streams(node: RestNode, name: str, count: int, data: bytes) -> Iterator[Any]:
    """Yield a socket with ``count`` open calls, each of which has sent only ``data``."""
    client = new_client()
    for _ in range(count):
        client.send_data(start_call(client, name), data)
    with node.loop.connect(node.port) as connection:
        connection.sendall(client.data_to_send())
        yield connection
