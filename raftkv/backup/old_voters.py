"""Asks the voters of a lost cluster whether they still run, before ``raftkv recover`` replaces it.

The question is a bootstrap request from an unknown node (``server/bootstrap/rules.py``). A member rejects it
with its cluster's id, and a node without data doesn't. Neither changes anything, whereas the handshake of a
link could stop a node.
"""

import asyncio
import ssl
from collections.abc import Collection
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from raftkv.base.addresses import Address
from raftkv.base.tls_contexts import create_tls_context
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
    # The same, if the voters that respond, but can't be asked because of TLS, count as running.
    may_have_majority: bool = False

    def describe_errors(self) -> str:
        return "; ".join(f"{node}: {reason}" for node, reason in self.errors.items())


def survey_voters(cluster_id: str, membership: Membership, tls: TlsFiles | None) -> VoterSurvey:
    """Ask all voters of ``membership`` at their peer addresses. This blocks for up to four seconds."""
    addresses = {node: address for node, address in membership.addresses if node in membership.all_voters}
    certificates = None
    certificate_error = ""
    try:
        certificates = None if tls is None else CertificateReloader(tls)
    except CertificateError as error:
        # Ask anyway: to see that a voter is down takes no credentials.
        certificate_error = str(error)
    answers = dict(
        zip(addresses, asyncio.run(_query_all(list(addresses.values()), certificates)), strict=True)
    )
    running = {node: addresses[node] for node, answer in answers.items() if answer.cluster_id == cluster_id}
    errors = {node: certificate_error or answer.error for node, answer in answers.items() if answer.error}
    hidden = {node for node, answer in answers.items() if answer.is_hidden_by_tls}
    return VoterSurvey(
        running, errors, _is_majority(running, membership), _is_majority(hidden.union(running), membership)
    )


def _is_majority(nodes: Collection[NodeId], membership: Membership) -> bool:
    return any(
        sum(voter in nodes for voter in voters) >= majority_size(len(voters))
        for voters in (membership.voters, membership.outgoing)
    )


class _Answer(NamedTuple):
    """All fields are empty if the node is down, or has no data."""

    cluster_id: str = ""
    error: str = ""
    is_hidden_by_tls: bool = False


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
        return _Answer(error=describe_connection_error(error), is_hidden_by_tls=True)
    except aiohttp.ClientConnectorError, TimeoutError:
        return _Answer()
    except (aiohttp.ClientError, OSError) as error:
        return _Answer(error=describe_connection_error(error), is_hidden_by_tls=await _speaks_tls(address))
    except ValueError as error:
        if isinstance(error, UnexpectedStatus) and error.status == HTTPStatus.SERVICE_UNAVAILABLE:
            return _Answer()
        return _Answer(error=format_error_line(error), is_hidden_by_tls=await _speaks_tls(address))
    return _Answer(message.cluster_id if isinstance(message, BootstrapRejected) else "")


async def _speaks_tls(address: str) -> bool:
    """Tell a node that wants other credentials from a proxy whose node is down. Both just disconnect."""
    # Nothing is sent after the handshake, so the server needn't be trusted.
    context = create_tls_context(ssl.SSLContext, ca=None)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    target = Address.parse(address, "a voter's address")
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            _, writer = await asyncio.open_connection(target.host, target.port, ssl=context)
    except OSError:
        return False
    writer.transport.abort()
    return True
