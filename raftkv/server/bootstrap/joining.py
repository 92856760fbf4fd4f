"""Determines at startup which cluster a node belongs to.

- If the data directory already belongs to a cluster, the node uses that cluster.
- With ``--cluster``, the node bootstraps a cluster together with the other initial members.
- With ``--join``, the node fetches the cluster's id and members from the given URLs.
- With both options, the node joins the cluster if it exists, and bootstraps it otherwise. However, a node
  with restored data always bootstraps, and any other node that is alone in ``--cluster`` always joins.

Discovery normally runs only once. Afterwards, the cluster id is stored in the data directory, and the
membership in the log. Only a node that hasn't received any data yet repeats it, and switches clusters if
``--join`` now points to a different one.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path

import msgspec

from raftkv.base.logs import get_logger
from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError, format_error_line
from raftkv.server.bootstrap.discovery import ClusterDiscovery
from raftkv.server.bootstrap.initial_members import BootstrapParticipant, ClusterBootstrap, ClusterExistsError
from raftkv.server.bootstrap.rules import RestorePoint
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.storage.bootstrap import (
    InitialClusterState,
    has_empty_log,
    initialize_log,
    load_or_create_identity,
    reset_identity,
)
from raftkv.storage.conflict_markers import check_no_conflict_marker
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity, generate_hex_id, write_identity
from raftkv.storage.segment import OwningNode

logger = get_logger(__name__)

_RETRY_DELAY_S = 1.0


async def join_or_bootstrap(
    config: Config,
    files: FileSystem,
    discovery_context: AbstractAsyncContextManager[ClusterDiscovery],
    on_waiting: Callable[[BootstrapParticipant], None] = lambda phase: None,
) -> NodeIdentity:
    """Join or bootstrap a cluster if necessary, and return the node's identity in it.

    The caller must have locked the data directory. When the node starts waiting for other initial members,
    ``on_waiting`` receives the running bootstrap, which reports its progress. Raises ``FatalNodeError``.
    """
    check_no_conflict_marker(files, config.data_dir)
    identity = load_or_create_identity(files, config.data_dir, config.node_id)
    if identity.cluster_id and not _may_switch_cluster(config, files, identity):
        return identity
    async with discovery_context as discovery:
        # Joining would delete the data that ``raftkv restore`` has prepared for a new cluster.
        has_restored_data = bool(config.cluster and identity.starting_data)
        may_join = bool(config.join) and not has_restored_data

        if may_join and await _should_skip_bootstrap(config, identity, discovery):
            return await _join_via_urls(config, files, identity, discovery)
        try:
            return await bootstrap_cluster(
                config, files, identity, discovery, on_waiting, directory=config.data_dir
            )
        except ClusterExistsError as error:
            if not may_join:
                raise
            # Another initial member has reported that the cluster exists, so wait to be added to it.
            return initialize_joining_node(config, files, identity, error.cluster_id, config.data_dir)


async def _should_skip_bootstrap(config: Config, identity: NodeIdentity, discovery: ClusterDiscovery) -> bool:
    """Return whether a node with ``--join`` should skip the bootstrap, and join an existing cluster."""
    # Without other initial members to report that the cluster exists, a bootstrap could create a second one.
    has_initial_peers = len(config.cluster) > 1
    if not has_initial_peers or identity.cluster_id:
        return True
    # Failures aren't logged, because they are expected if the cluster doesn't exist yet.
    return await _discover_cluster(config.join, discovery, logged_errors=None) is not None


def _may_switch_cluster(config: Config, files: FileSystem, identity: NodeIdentity) -> bool:
    """Return whether the node has received no data yet, so that ``--join`` may select another cluster."""
    # With --add-self, a node requests its own addition, and may learn a term without ever receiving the data.
    # ``allow_stored_term`` makes its log count as empty nonetheless.
    return bool(config.join) and has_empty_log(
        files, config.data_dir, identity, allow_stored_term=config.add_self
    )


def initialize_joining_node(
    config: Config, files: FileSystem, identity: NodeIdentity, cluster_id: str, directory: Path
) -> NodeIdentity:
    """Initialize ``directory`` for a node that waits to be added to the cluster ``cluster_id``.

    The other nodes in ``--cluster`` become its *contacts*: the peer addresses that it uses until its log has
    a membership.
    """
    contacts = {node: str(address) for node, address in config.cluster.items() if node != config.node_id}
    logger.info("Found the cluster to join", cluster_id=cluster_id, members=contacts)
    return initialize_log(files, directory, identity, InitialClusterState(cluster_id, contacts))


async def _join_via_urls(
    config: Config, files: FileSystem, identity: NodeIdentity, discovery: ClusterDiscovery
) -> NodeIdentity:
    """Fetch the cluster id and members from the ``--join`` URLs, and record them in the data directory.

    A new node retries until a member responds. A node that already has a cluster id but was never added tries
    only once, in case ``--join`` has been corrected.
    """
    logged_errors: dict[str, str] = {}
    while (cluster := await _discover_cluster(config.join, discovery, logged_errors)) is None:
        if identity.cluster_id:
            return identity
        await asyncio.sleep(_RETRY_DELAY_S)
    cluster_id, contacts = cluster
    contacts.pop(config.node_id, None)
    if cluster_id == identity.cluster_id:
        # The cluster is unchanged, so only refresh its peer addresses.
        identity = replace(identity, contacts=contacts)
        write_identity(files, config.data_dir, identity)
        return identity
    if identity.cluster_id:
        # ``--join`` now points to a different cluster, so forget the old one.
        identity = reset_identity(files, config.data_dir, identity)
    return initialize_log(files, config.data_dir, identity, InitialClusterState(cluster_id, contacts))


async def bootstrap_cluster(
    config: Config,
    files: FileSystem,
    identity: NodeIdentity,
    discovery: ClusterDiscovery,
    on_waiting: Callable[[BootstrapParticipant], None],
    *,
    directory: Path,
    restore_point: RestorePoint | None = None,
    replaced_cluster_ids: tuple[str, ...] = (),
) -> NodeIdentity:
    """Bootstrap a cluster with the other initial members, and initialize the local log in ``directory``.

    See ``ClusterBootstrap`` for ``restore_point``, ``replaced_cluster_ids`` and the exceptions.
    """

    async def create_log(new_cluster: InitialClusterState) -> NodeIdentity:
        def bump_revision(snapshot_chunks: Iterable[bytes]) -> Iterable[bytes]:
            """Raise the revision in a restored snapshot to the new cluster's minimum, if there is one."""
            if new_cluster.min_revision:
                return convert_for_new_cluster(snapshot_chunks, new_cluster.min_revision)
            return snapshot_chunks

        return await run_in_thread_shielded(
            lambda: initialize_log(files, directory, identity, new_cluster, bump_revision)
        )

    bootstrap = ClusterBootstrap(
        config,
        identity,
        send_request=discovery.query_initial_member,
        create_log=create_log,
        generate_id=lambda: generate_hex_id(files),
        restore_point=restore_point,
        replaced_cluster_ids=replaced_cluster_ids,
    )
    if len(config.cluster) == 1:
        return await bootstrap.run()
    async with discovery.serve_during_bootstrap(bootstrap):
        on_waiting(bootstrap)
        return await bootstrap.run()


async def run_in_thread_shielded[T](work: Callable[[], T]) -> T:
    """Run ``work`` in a thread. On cancellation, still wait for it, because it uses the data directory."""
    task = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait({task})
        raise


async def _discover_cluster(
    urls: Sequence[str], discovery: ClusterDiscovery, logged_errors: dict[str, str] | None
) -> tuple[str, dict[NodeId, str]] | None:
    """Return the cluster id and peer addresses from the first valid response, or None if all URLs fail.

    ``logged_errors`` holds the last error logged for each URL, to avoid repeating it. None disables logging.
    """
    for url in urls:
        try:
            cluster_id, addresses = parse_cluster_response(await discovery.fetch_cluster_info(url))
        except (OSError, ValueError) as error:
            reason = format_error_line(error)
            if logged_errors is not None and logged_errors.get(url) != reason:
                logger.warning("Can't reach the cluster to join, retrying", url=url, reason=reason)
                logged_errors[url] = reason
            continue
        if logged_errors is not None:
            logger.info("Found the cluster to join", by=url, cluster_id=cluster_id, members=addresses)
        return cluster_id, addresses
    return None


def parse_cluster_response(raw: bytes) -> tuple[str, dict[NodeId, str]]:
    """Return the cluster id and peer addresses in a ``GET /v1/cluster`` response. Raises ValueError."""
    try:
        document = msgspec.json.decode(raw)
        cluster_id = document["cluster_id"]
        members = document["members"]
        addresses: Mapping[NodeId, str] = {
            NodeId(member["node"]): member["peer_address"] for member in members
        }
        _validate_cluster_id(cluster_id)
        for node, address in addresses.items():
            Address.parse(address, f"the address of {node}")
    except (KeyError, TypeError, AttributeError, RecursionError, FatalNodeError) as error:
        raise ValueError(f"the response is not from a raftkv node: {error!r}") from None
    if not addresses:
        raise ValueError("it knows no members; it may be waiting to be added itself")
    return cluster_id, dict(addresses)


def _validate_cluster_id(cluster_id: str) -> None:
    """Raise ValueError unless ``cluster_id`` is valid as the owner of this node's files."""
    # The constructor validates the ids.
    OwningNode(cluster_id, NodeId("any"))
