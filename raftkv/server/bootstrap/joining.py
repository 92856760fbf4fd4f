"""How a starting node finds its cluster: the data directory names it, or the node creates it together with
the other initial members in ``--cluster``, or it asks the members in ``--join``. With both options, it joins
the cluster if that exists, and creates it otherwise.

This happens once. Afterwards, the cluster is in the data directory, and the members are in the log. Only a
node that has received nothing yet asks again, and follows ``--join`` to another cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import msgspec

from raftkv.base.logs import get_logger
from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError, format_one_line
from raftkv.server.bootstrap.discovery import ClusterDiscovery
from raftkv.server.bootstrap.initial_members import BootstrapPhase, ClusterBootstrap, ClusterExistsError
from raftkv.server.bootstrap.rules import RestorePoint
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.storage.bootstrap import (
    InitialClusterState,
    has_empty_log,
    initialize_log,
    leave_cluster,
    load_or_create_identity,
)
from raftkv.storage.cluster_conflict import check_no_conflict
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity, random_id, write_identity
from raftkv.storage.segment import FileOwner

logger = get_logger(__name__)

_RETRY_DELAY_S = 1.0

_Result = TypeVar("_Result")


async def join_or_bootstrap(
    config: Config,
    files: FileSystem,
    discovery: AbstractAsyncContextManager[ClusterDiscovery],
    on_waiting: Callable[[BootstrapPhase], None] = lambda bootstrap: None,
) -> NodeIdentity:
    """Return the identity of the data directory (locked by the caller) once it belongs to a cluster.
    ``on_waiting`` is called when the node waits for other initial members. Raises ``FatalNodeError``.
    """
    check_no_conflict(files, config.data_dir)
    identity = load_or_create_identity(files, config.data_dir, config.node_id)
    if identity.cluster_id and not _may_change_cluster(config, files, identity):
        return identity
    async with discovery as others:
        # Without other initial members, no node would tell this node that the cluster exists already.
        can_create = len(config.cluster) > 1 and not identity.cluster_id
        # Joining would delete the data that raftkv restore has left for a new cluster.
        may_join = bool(config.join) and not (config.cluster and identity.starting_data)
        if may_join and (not can_create or await _discover_cluster(config.join, others, None)):
            return await _join_via_urls(config, files, identity, others)
        try:
            return await bootstrap_cluster(
                config, files, identity, others, on_waiting, directory=config.data_dir
            )
        except ClusterExistsError as rejected:
            if not may_join:
                raise
            return join_existing_cluster(config, files, identity, rejected.cluster_id, config.data_dir)


def _may_change_cluster(config: Config, files: FileSystem, identity: NodeIdentity) -> bool:
    # A node that has added itself may have learned a term, and then waited in vain for the data.
    return bool(config.join) and has_empty_log(files, config.data_dir, identity, any_term=config.add_self)


def join_existing_cluster(
    config: Config, files: FileSystem, identity: NodeIdentity, cluster_id: str, directory: Path
) -> NodeIdentity:
    """Let ``directory`` wait to be added to the cluster that runs at the addresses in ``config.cluster``."""
    contacts = {node: str(address) for node, address in config.cluster.items() if node != config.node_id}
    logger.info("Found the cluster to join", cluster_id=cluster_id, members=contacts)
    return initialize_log(files, directory, identity, InitialClusterState(cluster_id, contacts))


async def _join_via_urls(
    config: Config, files: FileSystem, identity: NodeIdentity, others: ClusterDiscovery
) -> NodeIdentity:
    """Ask the nodes in ``config.join`` for their cluster and its members. A node that was told already, but
    was never added, asks them once: the option may have been corrected.
    """
    logged: dict[str, str] = {}
    while (answer := await _discover_cluster(config.join, others, logged)) is None:
        if identity.cluster_id:
            return identity
        await asyncio.sleep(_RETRY_DELAY_S)
    cluster_id, contacts = answer
    contacts.pop(config.node_id, None)
    if cluster_id == identity.cluster_id:
        identity = replace(identity, contacts=contacts)
        write_identity(files, config.data_dir, identity)
        return identity
    if identity.cluster_id:
        identity = leave_cluster(files, config.data_dir, identity)
    return initialize_log(files, config.data_dir, identity, InitialClusterState(cluster_id, contacts))


async def bootstrap_cluster(
    config: Config,
    files: FileSystem,
    identity: NodeIdentity,
    others: ClusterDiscovery,
    on_waiting: Callable[[BootstrapPhase], None],
    *,
    directory: Path,
    restore_point: RestorePoint | None = None,
    replaces: tuple[str, ...] = (),
) -> NodeIdentity:
    """Create the cluster of ``config.cluster`` with the other initial members, in ``directory``. For
    ``restore_point``, ``replaces`` and the errors, see ``ClusterBootstrap``.
    """

    async def begin(beginning: InitialClusterState) -> NodeIdentity:
        def raised(chunks: Iterable[bytes]) -> Iterable[bytes]:
            return (
                convert_for_new_cluster(chunks, beginning.min_revision) if beginning.min_revision else chunks
            )

        return await run_in_thread_shielded(
            lambda: initialize_log(files, directory, identity, beginning, raised)
        )

    bootstrap = ClusterBootstrap(
        config,
        identity,
        query_member=others.query_initial_member,
        create_log=begin,
        new_id=lambda: random_id(files),
        restore_point=restore_point,
        replaces=replaces,
    )
    if len(config.cluster) == 1:
        return await bootstrap.run()
    async with others.serve_while_waiting(bootstrap):
        on_waiting(bootstrap)
        return await bootstrap.run()


async def run_in_thread_shielded(work: Callable[[], _Result]) -> _Result:
    """Run ``work`` in a thread. If this is cancelled, wait for it anyway: it uses the data directory."""
    working = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(working)
    except asyncio.CancelledError:
        await asyncio.wait({working})
        raise


async def _discover_cluster(
    urls: Sequence[str], others: ClusterDiscovery, logged: dict[str, str] | None
) -> tuple[str, dict[NodeId, str]] | None:
    """Return the cluster id and the peer addresses from the first node that answers. ``logged`` has the last
    logged failure of each URL. If it is None, nothing is logged.
    """
    for url in urls:
        try:
            cluster_id, members = parse_cluster_response(await others.fetch_cluster(url))
        except (OSError, ValueError) as error:
            reason = format_one_line(error)
            if logged is not None and logged.get(url) != reason:
                logger.warning("Can't reach the cluster to join, retrying", url=url, reason=reason)
                logged[url] = reason
            continue
        if logged is not None:
            logger.info("Found the cluster to join", by=url, cluster_id=cluster_id, members=members)
        return cluster_id, members
    return None


def parse_cluster_response(raw: bytes) -> tuple[str, dict[NodeId, str]]:
    """Decode a response to ``GET /v1/cluster``. Raises ValueError."""
    try:
        document = msgspec.json.decode(raw)
        cluster_id = document["cluster_id"]
        members = document["members"]
        found: Mapping[NodeId, str] = {NodeId(each["node"]): each["peer_address"] for each in members}
        FileOwner(cluster_id, NodeId("any"))
        for node, address in found.items():
            Address.parse(address, f"the address of {node}")
    except (KeyError, TypeError, AttributeError, RecursionError, FatalNodeError) as error:
        raise ValueError(f"the response is not from a raftkv node: {error!r}") from None
    if not found:
        raise ValueError("it knows no members; it may be waiting to be added itself")
    return cluster_id, dict(found)
