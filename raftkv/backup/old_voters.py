"""Asks the voters of a lost cluster whether they still run, before ``raftkv recover`` replaces it.

The question is a bootstrap request from an unknown node (``server/bootstrap/rules.py``). A member rejects it
with its cluster's id, and a node without data doesn't. Neither changes anything, whereas the handshake of a
link could stop a node.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import Membership, NodeId
from raftkv.errors import format_error_line
from raftkv.server.bootstrap.rules import (
    BootstrapRejected,
    InitialMemberMessage,
    decode_bootstrap_message,
    encode_bootstrap_message,
)
from raftkv.transport.port import UnexpectedStatus, send_bootstrap_request
from raftkv.transport.socket import create_http_session, describe_connection_error
from raftkv.transport.tls.certificates import CertificateError, TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader

_TIMEOUT_S = 2.0

_SENDER = NodeId("raftkv-recover")
_REQUEST = InitialMemberMessage(
    _SENDER,
    directory_id="none",
    address="127.0.0.1:1",
    initial_members=(_SENDER,),
    checksum="",
    feature_level=1,
)


class VoterSurvey(NamedTuple):
    """What the voters of a cluster have answered. A voter that is down appears nowhere."""

    # The address of each voter that has answered with the cluster's id.
    running: dict[NodeId, str]
    # Why each of these voters couldn't be asked, although it may run.
    errors: dict[NodeId, str]
    # Whether ``running`` is a majority of the voters or, during joint consensus, of the old or the new ones.
    has_majority: bool


def survey_voters(cluster_id: str, membership: Membership, tls: TlsFiles | None) -> VoterSurvey:
    """Ask all voters of ``membership`` at their peer addresses. This blocks for up to two seconds."""
    addresses = {node: address for node, address in membership.addresses if node in membership.all_voters}
    try:
        certificates = None if tls is None else CertificateReloader(tls)
    except CertificateError as error:
        return VoterSurvey({}, dict.fromkeys(addresses, str(error)), has_majority=False)
    running = {}
    errors = {}
    answers = asyncio.run(_query_all(list(addresses.values()), certificates))
    for (node, address), answer in zip(addresses.items(), answers, strict=True):
        if answer.cluster_id == cluster_id:
            running[node] = address
        elif answer.error:
            errors[node] = answer.error
    has_majority = any(
        len(running.keys() & voters) >= majority_size(len(voters))
        for voters in (membership.voters, membership.outgoing)
    )
    return VoterSurvey(running, errors, has_majority)


class _Answer(NamedTuple):
    """Both fields are empty if the node is down, or has no data."""

    cluster_id: str = ""
    error: str = ""


async def _query_all(addresses: list[str], certificates: CertificateReloader | None) -> list[_Answer]:
    async with create_http_session() as session:
        return await asyncio.gather(*(_query(session, address, certificates) for address in addresses))


async def _query(
    session: aiohttp.ClientSession, address: str, certificates: CertificateReloader | None
) -> _Answer:
    request = encode_bootstrap_message(_REQUEST)
    try:
        response = await send_bootstrap_request(session, address, request, _TIMEOUT_S, certificates)
        message = decode_bootstrap_message(response)
    except aiohttp.ClientSSLError as error:
        return _Answer(error=describe_connection_error(error))
    except (aiohttp.ClientConnectorError, TimeoutError):
        return _Answer()
    except (aiohttp.ClientError, OSError) as error:
        return _Answer(error=describe_connection_error(error))
    except ValueError as error:
        has_no_data = isinstance(error, UnexpectedStatus) and error.status == HTTPStatus.SERVICE_UNAVAILABLE
        return _Answer(error="" if has_no_data else format_error_line(error))
    return _Answer(message.cluster_id if isinstance(message, BootstrapRejected) else "")
