"""The server side of ``raftkv shards confirm``, which reassembles a sharded store after a restore.

Each group of a sharded store is a Raft cluster, and the home cluster keeps the table of groups and shard
owners. A group that is restored from a backup gets a new cluster id, and serves no clients until this command
has entered that id in the table (docs/internals/design.md#group-identity). The steps are:

- Probe all groups. Nothing changes unless they all respond and are consistent with each other.
- Attach them to this home cluster, so that they accept only its commands.
- With ``--replace``, fence the replaced clusters, so that they never serve again.
- Write the new table in one update, on which ``group_status.try_confirm_waiting_groups`` then acts.

After a failure partway through, repeating the command resumes it.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from raftkv.base.logs import get_logger
from raftkv.database.sharding.group_status import (
    GroupStateReport,
    apply_sharding_step_or_raise,
    fetch_state_reports,
    gather_group_calls,
)
from raftkv.database.sharding.groups import GroupClient, GroupStateResponse, TableUpdater
from raftkv.errors import BadRequest, ChangeRefused, NoQuorum, NotFound, Outcome, RaftkvError
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.restore import choose_unused_revision
from raftkv.state_machine.engine.sharding.owners import (
    GroupEntry,
    GroupIdentity,
    ShardOwnership,
    ShardOwnerTable,
    recover_ownership_after_restore,
)
from raftkv.state_machine.engine.sharding.state import GroupMembership, GroupMembershipStatus

logger = get_logger(__name__)

GroupConnector = Callable[[Sequence[str], GroupIdentity | None], GroupClient]
"""A function that returns a client for the group at the given URLs. See ``GroupTransport.connect``."""

_Urls = tuple[str, ...]

# The ``membership.home_cluster_id`` of a restored group that isn't attached to a home cluster yet.
_NO_HOME_CLUSTER = ""

# The fraction of the remaining time allowed for calls to clusters that may no longer exist.
_PROBE_TIME_FRACTION = 0.25


class DiscoveredCluster(NamedTuple):
    """A cluster that responded to a probe. ``client`` is bound to its cluster id."""

    client: GroupClient
    urls: tuple[str, ...]
    state: GroupStateResponse
    # Both are None if the cluster isn't a group of a sharded store.
    group_membership: GroupMembership | None
    table: ShardOwnerTable | None
    # Whether the cluster isn't a group, and has no keys or leases.
    is_empty: bool

    @property
    def is_active_group(self) -> bool:
        return (
            self.group_membership is not None and self.group_membership.status is GroupMembershipStatus.MEMBER
        )

    @property
    def is_removed(self) -> bool:
        return (
            self.group_membership is not None
            and self.group_membership.status is GroupMembershipStatus.REMOVED
        )


class RestoreConfirmationResult(NamedTuple):
    """The result of ``raftkv shards confirm``.

    ``incomplete_shards`` lists the shards whose owners lack their data, because the shards were in another
    group at the time of the backup.
    """

    table: ShardOwnerTable
    incomplete_shards: list[int]


async def probe_cluster(connect: GroupConnector, urls: Sequence[str], deadline: float) -> DiscoveredCluster:
    """Identify the cluster that is running at ``urls``. Raises ``RaftkvError``."""
    # Connect without an expected identity, because it isn't known yet.
    state = await connect(urls, None).get_state(deadline=deadline)
    shards = state.decode_shards()
    if shards is None:  # not a group, so it has no store id or group id
        identity = GroupIdentity(store_id="", group_id="", cluster_id=state.cluster_id)
    else:
        identity = GroupIdentity(shards.membership.store_id, shards.membership.group_id, state.cluster_id)
    return await _fetch_cluster_details(connect(urls, identity), urls, state, deadline)


async def _fetch_cluster_details(
    client: GroupClient, fallback_urls: Sequence[str], state: GroupStateResponse, deadline: float
) -> DiscoveredCluster:
    shards = state.decode_shards()
    urls = tuple(state.urls or fallback_urls)
    if shards is None:
        is_empty = await client.is_empty(deadline=deadline)
        return DiscoveredCluster(client, urls, state, group_membership=None, table=None, is_empty=is_empty)
    encoded_table = await client.get_shard_table(deadline=deadline)
    return DiscoveredCluster(
        client,
        urls,
        state,
        shards.membership,
        ShardOwnerTable.decode(encoded_table) if encoded_table else None,
        is_empty=False,
    )


class _ClusterProber:
    """Probes each set of URLs at most once, and collects the results."""

    def __init__(self, connect: GroupConnector) -> None:
        self._connect = connect
        self.clusters: dict[_Urls, DiscoveredCluster] = {}
        self.errors: dict[_Urls, RaftkvError] = {}

    def find_unprobed(self, candidates: Sequence[_Urls]) -> list[_Urls]:
        probed = self.clusters.keys() | self.errors.keys()
        return [urls for urls in dict.fromkeys(candidates) if urls not in probed]

    async def probe(self, targets: Sequence[_Urls], deadline: float) -> None:
        clusters, errors = await gather_group_calls(
            {urls: probe_cluster(self._connect, urls, deadline) for urls in targets}
        )
        self.clusters.update(clusters)
        self.errors.update(errors)


class RestoreConfirmer:
    """Performs one run of ``raftkv shards confirm``, on a node of the home cluster."""

    def __init__(
        self,
        local_client: GroupClient,
        connect: GroupConnector,
        change_table: TableUpdater,
        ancestor_cluster_ids: Sequence[str],
        *,
        replace: bool,
    ) -> None:
        """Prepare a confirmation.

        Ancestors are the clusters that this cluster was restored from. With ``replace`` (the ``--replace``
        option), the restored groups replace the old groups. Otherwise, they become a separate store.
        """
        self._local_client = local_client
        self._connect = connect
        self._change_table = change_table
        self._ancestor_cluster_ids = ancestor_cluster_ids
        self._replaces_old_groups = replace

    async def confirm_restore(
        self, addresses: Mapping[str, Sequence[str]], deadline: float
    ) -> RestoreConfirmationResult:
        """Enter the restored clusters in the table. Raises ``ChangeRefused`` if they don't form a store.

        ``addresses`` maps group names to URLs, for the groups whose addresses differ from the table's.
        """
        home_state = await self._local_client.get_state(deadline=deadline)
        home_cluster = await _fetch_cluster_details(
            self._local_client, fallback_urls=(), state=home_state, deadline=deadline
        )
        _require_home_cluster(home_cluster, addresses)
        old_table, clusters = await self._discover_clusters(home_cluster, addresses, deadline)
        self._validate_clusters(old_table, clusters)
        # This includes lost groups that an empty cluster replaces.
        restored_groups = [
            name
            for name, cluster in clusters.items()
            if old_table.find_group_name(cluster.state.cluster_id) != name
        ]
        if not restored_groups:
            if all(cluster.is_active_group for cluster in clusters.values()):
                raise ChangeRefused(
                    "all groups are serving, so there is nothing to confirm. If a restored one is elsewhere, "
                    "name it with --group NAME=URLS"
                )
            # An earlier run has already written the table.
            return RestoreConfirmationResult(old_table, incomplete_shards=[])
        if not self._replaces_old_groups:
            _require_all_groups_restored(clusters, restored_groups)
        try:
            reports = await self._attach_to_home_cluster(old_table, clusters, deadline)
            if self._replaces_old_groups:
                await self._fence_replaced_clusters(old_table, restored_groups, deadline)
            new_table = await self._change_table(
                lambda current: self._build_new_table(current, old_table, clusters, reports), deadline
            )
        except RaftkvError as error:
            error.detail = f"the confirmation isn't complete, so repeat it: {error.detail}"
            error.outcome = Outcome.UNKNOWN
            raise
        incomplete_shards = _find_incomplete_shards(new_table, reports, restored_groups)
        logger.warning(
            "Restore confirmed",
            groups=restored_groups,
            replace=self._replaces_old_groups,
            incomplete_shards=incomplete_shards,
        )
        return RestoreConfirmationResult(new_table, incomplete_shards)

    # -- discovering and validating clusters ---------------------------------------------------------------

    async def _discover_clusters(
        self, home: DiscoveredCluster, addresses: Mapping[str, Sequence[str]], deadline: float
    ) -> tuple[ShardOwnerTable, dict[str, DiscoveredCluster]]:
        """Return the latest table, and the cluster for each group name.

        If the home cluster was restored, other groups may have a newer table that lists more groups. Probing
        therefore repeats until no new addresses turn up.
        """
        table = home.table
        # A restored home cluster has no table, or a table that still has its previous cluster id.
        is_home_restored = home.table is None or home.table.home_cluster_id != home.state.cluster_id
        replaces_old_home = is_home_restored and self._replaces_old_groups
        forms_separate_store = is_home_restored and not self._replaces_old_groups
        prober = _ClusterProber(self._connect)
        while True:
            group_urls = _collect_other_group_urls(table, addresses)
            if forms_separate_store and table is not None:
                _require_addresses_if_home_moved(home, table, addresses)
            candidate_urls = list(group_urls.values())
            if replaces_old_home and table is not None:
                # The old clusters may still be running, and may know of groups that are in no backup.
                candidate_urls += [group.urls for group in table.groups.values()]
            unprobed = prober.find_unprobed(candidate_urls)
            if not unprobed:
                break
            await prober.probe(unprobed, _compute_probe_deadline(deadline))
            if is_home_restored:
                table = self._select_latest_table(home, list(prober.clusters.values()))

        _require_all_groups_responded(group_urls, prober.errors)
        if table is None:
            raise ChangeRefused("this cluster was not restored from the home cluster of these groups")
        clusters = {name: prober.clusters[urls] for name, urls in group_urls.items()}

        # A removed group's own copy of the table still lists it, and may be the copy that was selected.
        if replaces_old_home:
            clusters = {name: cluster for name, cluster in clusters.items() if not cluster.is_removed}
        return table, {table.home_group_name: home, **clusters}

    def _select_latest_table(
        self, home: DiscoveredCluster, others: Sequence[DiscoveredCluster]
    ) -> ShardOwnerTable | None:
        """Return this store's latest table, preferring those of running groups to those from backups."""
        # A group's id is its original cluster id. If this cluster's backup predates sharding, it has no group
        # id, so any of its ancestors may have become the home cluster.
        home_group_ids = (
            self._ancestor_cluster_ids if home.group_membership is None else [home.group_membership.group_id]
        )
        ranked_tables = []
        for cluster in (home, *others):
            table = cluster.table
            if table is None:
                continue
            belongs_to_this_store = (
                table.groups[table.home_group_name].id in home_group_ids
                or table.home_cluster_id in self._ancestor_cluster_ids
            )
            if belongs_to_this_store:
                rank = (cluster.is_active_group, table.version)
                ranked_tables.append((rank, table))
        if not ranked_tables:
            return None
        _, latest_table = max(ranked_tables, key=itemgetter(0))
        return latest_table

    def _validate_clusters(
        self, old_table: ShardOwnerTable, clusters: Mapping[str, DiscoveredCluster]
    ) -> None:
        home_cluster_id = clusters[old_table.home_group_name].state.cluster_id
        for name, cluster in clusters.items():
            if reason := self._find_rejection_reason(old_table, name, cluster, home_cluster_id):
                raise ChangeRefused(f"nothing was changed: the cluster at {','.join(cluster.urls)} {reason}")

    def _find_rejection_reason(
        self, old_table: ShardOwnerTable, name: str, cluster: DiscoveredCluster, home_cluster_id: str
    ) -> str | None:
        """Return why ``cluster`` can't serve as the group ``name``, or None if it can."""
        membership = cluster.group_membership
        table_entry = old_table.groups.get(name)
        cluster_id = cluster.state.cluster_id
        is_marked_replaced = membership is not None and membership.status is GroupMembershipStatus.REPLACED
        if cluster_id in old_table.fenced_cluster_ids or is_marked_replaced:
            return "was permanently replaced. Restore it again"
        if membership is None:
            is_home_from_unsharded_backup = name == old_table.home_group_name
            can_replace_lost_group = (
                cluster.is_empty and table_entry is not None and cluster_id != home_cluster_id
            )
            if is_home_from_unsharded_backup or can_replace_lost_group:
                return None
            return f"is neither group {name}, nor an empty cluster that could replace it"

        if table_entry is None:
            # The group was removed after its backup, so the table has no group id to compare.
            ids_match = (
                membership.store_id == old_table.store_id or membership.home_cluster_id == home_cluster_id
            )
        else:
            ids_match = membership.group_id == table_entry.id
        if membership.name != name or not ids_match:
            return f"is not group {name} of this store"

        has_other_home = membership.home_cluster_id not in (_NO_HOME_CLUSTER, home_cluster_id)
        can_be_attached = membership.status is GroupMembershipStatus.WAITING and not has_other_home
        is_already_in_table = old_table.find_group_name(cluster_id) == name
        if can_be_attached or is_already_in_table:
            return None
        return "belongs to another store, or was removed"

    # -- building the new store ----------------------------------------------------------------------------

    def _choose_store_id(self, old_table: ShardOwnerTable, clusters: Mapping[str, DiscoveredCluster]) -> str:
        """Return the old store's id if it is replaced. A separate store takes its home cluster's id."""
        return (
            old_table.store_id
            if self._replaces_old_groups
            else clusters[old_table.home_group_name].state.cluster_id
        )

    async def _attach_to_home_cluster(
        self, old_table: ShardOwnerTable, clusters: Mapping[str, DiscoveredCluster], deadline: float
    ) -> dict[str, GroupStateReport]:
        """Attach all clusters to this home cluster, and return their state reports.

        If this home cluster was restored, the shard states no longer change afterwards, because the groups
        now reject the commands of the old home cluster.
        """
        home_cluster_id = clusters[old_table.home_group_name].state.cluster_id
        store_id = self._choose_store_id(old_table, clusters)
        # The revision that the clusters skip ahead to, past any that clients may remember from an old group.
        start_revision = max(cluster.state.restored_revision for cluster in clusters.values())
        if any(
            cluster.group_membership is None
            for name, cluster in clusters.items()
            if name != old_table.home_group_name
        ):
            # An empty cluster starts at an unused revision, as it would after a restore. A table's version is
            # a revision of the home cluster, so it counts as used.
            start_revision = choose_unused_revision(max(start_revision, old_table.version), time.time())
        for name, cluster in clusters.items():
            step: ShardingStep
            if cluster.group_membership is not None:
                step = steps.SwitchHomeCluster(
                    store_id,
                    former_home_cluster_id=cluster.group_membership.home_cluster_id,
                    start_revision=start_revision,
                )
            elif name == old_table.home_group_name:
                # This cluster was restored from a backup that predates sharding.
                step = steps.BecomeHomeCluster(old_table.encode())
            else:
                # An empty cluster replaces a lost group.
                step = steps.JoinStore(
                    name,
                    store_id,
                    old_table.groups[name].id,
                    old_table.first_sharded_lease_id,
                    start_revision,
                )
            await apply_sharding_step_or_raise(cluster.client, home_cluster_id, step, deadline=deadline)
        reports = await fetch_state_reports(
            {name: cluster.client for name, cluster in clusters.items()}, deadline
        )
        if unresponsive := [name for name in clusters if name not in reports]:
            raise NoQuorum(f"no response from {', '.join(unresponsive)}")
        return reports

    def _build_new_table(
        self,
        current_table: ShardOwnerTable,
        validated_table: ShardOwnerTable,
        clusters: Mapping[str, DiscoveredCluster],
        reports: Mapping[str, GroupStateReport],
    ) -> ShardOwnerTable:
        """Return the home cluster's ``current_table``, updated with the ids and URLs of ``clusters``."""
        home_cluster_id = clusters[validated_table.home_group_name].state.cluster_id
        groups = {
            name: GroupEntry(
                reports[name].shard_state.membership.group_id, cluster.state.cluster_id, cluster.urls
            )
            for name, cluster in clusters.items()
        }
        current_ids = _collect_cluster_ids(current_table.groups)
        if current_ids == _collect_cluster_ids(groups):
            # A concurrent run of the same command has already stored this table.
            return current_table
        is_home_restored = current_table.home_cluster_id != home_cluster_id
        if not is_home_restored and current_ids != _collect_cluster_ids(validated_table.groups):
            raise ChangeRefused("the groups were changed concurrently")

        fenced_ids = _list_fenced_cluster_ids(validated_table, clusters) if self._replaces_old_groups else ()

        if not is_home_restored:
            # The shard owners and the pending group removals are still valid.
            leaving_groups = {name for name, group in current_table.groups.items() if group.is_leaving}
            groups = {
                name: group._replace(is_leaving=name in leaving_groups) for name, group in groups.items()
            }
            return current_table._replace(groups=groups, fenced_cluster_ids=fenced_ids)
        # The home cluster itself was restored, so recover the shard owners from the groups' states.
        owners = _recover_shard_owners(validated_table, reports)
        return current_table._replace(
            groups=groups,
            owners=owners,
            store_id=self._choose_store_id(validated_table, clusters),
            fenced_cluster_ids=fenced_ids,
        )

    async def _fence_replaced_clusters(
        self, old_table: ShardOwnerTable, restored_groups: Sequence[str], deadline: float
    ) -> None:
        """Fence the replaced clusters that respond, so that they permanently stop serving.

        The others find out when they next announce their addresses to a group that has the new table.
        """
        probe_deadline = _compute_probe_deadline(deadline)
        old_identities = {
            name: old_table.group_identity(name) for name in restored_groups if name in old_table.groups
        }
        _, errors = await gather_group_calls(
            {
                name: self._connect(old_table.groups[name].urls, identity).fence_cluster(
                    identity.cluster_id, deadline=probe_deadline
                )
                for name, identity in old_identities.items()
            }
        )
        if errors:
            logger.warning(
                "Replaced clusters didn't respond: stop them if they are still running", groups=list(errors)
            )


def _collect_other_group_urls(
    table: ShardOwnerTable | None, addresses: Mapping[str, Sequence[str]]
) -> dict[str, _Urls]:
    """Return the URLs of each group except the home cluster. ``addresses`` override those in the table."""
    given_urls = {name: tuple(urls) for name, urls in addresses.items()}
    if table is None:
        return given_urls
    if table.home_group_name in addresses:
        raise BadRequest(f"{table.home_group_name} is the home cluster: name only other groups with --group")
    table_urls = {
        name: tuple(group.urls) for name, group in table.groups.items() if name != table.home_group_name
    }
    return table_urls | given_urls


def _find_incomplete_shards(
    table: ShardOwnerTable, reports: Mapping[str, GroupStateReport], restored_groups: Sequence[str]
) -> list[int]:
    """Return the shards whose owner is one of ``restored_groups``, and lacks their data."""
    shards_by_group = {
        name: report.shard_state.local_shards for name, report in reports.items() if name in restored_groups
    }
    return [
        shard
        for shard, owner in enumerate(table.owners)
        if owner.group in shards_by_group and not shards_by_group[owner.group][shard].has_complete_copy
    ]


def _list_fenced_cluster_ids(
    old_table: ShardOwnerTable, clusters: Mapping[str, DiscoveredCluster]
) -> tuple[str, ...]:
    """Return the ids that are already fenced, followed by the ids that ``clusters`` replace."""
    old_ids = {group.cluster_id for name, group in old_table.groups.items() if name in clusters}

    # A previous home cluster is in no table if its confirmation was interrupted, but its groups name it.
    old_ids |= {
        cluster.group_membership.home_cluster_id
        for cluster in clusters.values()
        if cluster.group_membership is not None
    }
    old_ids.discard(_NO_HOME_CLUSTER)
    new_ids = {cluster.state.cluster_id for cluster in clusters.values()}
    newly_fenced = sorted(old_ids - new_ids - set(old_table.fenced_cluster_ids))
    return (*old_table.fenced_cluster_ids, *newly_fenced)


def _recover_shard_owners(
    old_table: ShardOwnerTable, reports: Mapping[str, GroupStateReport]
) -> list[ShardOwnership]:
    running_groups = [name for name, report in reports.items() if report.shard_state.is_member]
    owners = []
    for shard, old_owner in enumerate(old_table.owners):
        state_by_group = {name: report.shard_state.local_shards[shard] for name, report in reports.items()}
        owners.append(
            recover_ownership_after_restore(
                old_owner, old_table.home_group_name, state_by_group, running_groups
            )
        )
    return owners


def _compute_probe_deadline(deadline: float) -> float:
    """Return the deadline for calls to clusters that may no longer exist."""
    now = asyncio.get_running_loop().time()
    return now + (deadline - now) * _PROBE_TIME_FRACTION


def _require_home_cluster(home: DiscoveredCluster, addresses: Mapping[str, Sequence[str]]) -> None:
    """Raise ``NotFound`` or ``ChangeRefused`` unless this cluster can act as the home cluster."""
    membership = home.group_membership
    table = home.table
    if membership is None:
        if not addresses:
            raise NotFound(
                "this store has a single group. If it was restored from a backup that is older than its "
                "other groups, name them with --replace --group NAME=URLS"
            )
    elif table is None or table.home_group_name != membership.name:
        raise ChangeRefused(
            f"this is group {membership.name}: send the command to the home cluster, with --group "
            f"{membership.name}={','.join(home.urls)}"
        )


def _require_all_groups_responded(
    group_urls: Mapping[str, _Urls], errors: Mapping[_Urls, RaftkvError]
) -> None:
    for name, urls in group_urls.items():
        if urls in errors:
            raise ChangeRefused(
                f"nothing was changed: group {name} doesn't respond at {','.join(urls)} "
                f"({errors[urls].detail}). All groups must be running. If it is at new addresses, name "
                f"them with --group {name}=URLS. If it is lost, name a restored or an empty cluster"
            )


def _require_addresses_if_home_moved(
    home: DiscoveredCluster, table: ShardOwnerTable, addresses: Mapping[str, Sequence[str]]
) -> None:
    """Raise ``ChangeRefused`` if the home cluster has new addresses, and another group's weren't given.

    A copy of the store on other machines never tries the old addresses, because the clusters there aren't
    part of the copy.
    """
    has_home_moved = set(home.urls).isdisjoint(table.groups[table.home_group_name].urls)
    missing_groups = [
        name for name in table.groups if name != table.home_group_name and name not in addresses
    ]
    if has_home_moved and missing_groups:
        options = " ".join(f"--group {name}=URLS" for name in missing_groups)
        raise ChangeRefused(
            "nothing was changed: this home cluster was restored at new addresses. For a separate store, "
            f"restore all groups, and add {options}. To replace the old home cluster permanently, "
            "add --replace"
        )


def _require_all_groups_restored(
    clusters: Mapping[str, DiscoveredCluster], restored_groups: Sequence[str]
) -> None:
    if running := [name for name in clusters if name not in restored_groups]:
        raise ChangeRefused(
            f"nothing was changed: {', '.join(restored_groups)} would serve together with "
            f"{', '.join(running)} of the running store. To replace the old groups permanently, add "
            "--replace. For a separate store, restore all groups, and name them with --group NAME=URLS"
        )
    if unsharded := [name for name, cluster in clusters.items() if cluster.group_membership is None]:
        raise ChangeRefused(
            f"nothing was changed: the cluster for {unsharded[0]} was not restored from a backup of "
            "this store. To use it anyway, add --replace"
        )


def _collect_cluster_ids(groups: Mapping[str, GroupEntry]) -> set[str]:
    return {group.cluster_id for group in groups.values()}
