"""``raftkv shards confirm``: decides which clusters form the store after a restore, and who owns each shard.

Decision 48 has the design. Nothing is changed until all groups have answered and fit together. The decision
is one change of the home cluster's table; ``group_status.confirm_waiting_groups`` carries it out. After a failure in
between, the same command continues.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from raftkv.base.logs import get_logger
from raftkv.database.sharding.group_status import (
    GroupReport,
    fetch_group_reports,
    gather_group_calls,
    send_step,
)
from raftkv.database.sharding.groups import GroupClient, GroupState, TableUpdater
from raftkv.errors import BadRequest, ChangeRefused, NoQuorum, NotFound, Outcome, RaftkvError
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.restore import choose_unused_revision
from raftkv.state_machine.engine.sharding.owners import (
    GroupEntry,
    GroupIdentity,
    ShardOwnerTable,
    recover_owner,
)
from raftkv.state_machine.engine.shards import GroupMembership, GroupStatus

logger = get_logger(__name__)

GroupConnector = Callable[[Sequence[str], GroupIdentity | None], GroupClient]
"""Returns a client of the group at some URLs. See ``GroupTransport.connect``."""

_Urls = tuple[str, ...]

# Calls to clusters that may be gone get this share of the remaining time.
_PROBE_TIME_FRACTION = 0.25


class DiscoveredCluster(NamedTuple):
    """A cluster that has answered. ``client`` reaches only this incarnation."""

    client: GroupClient
    urls: tuple[str, ...]
    state: GroupState
    affiliation: GroupMembership | None
    table: ShardOwnerTable | None
    # Whether the cluster isn't a group, and has no keys or leases.
    is_empty: bool

    @property
    def is_live(self) -> bool:
        """Whether the cluster is a group of a running store."""
        return self.affiliation is not None and self.affiliation.status is GroupStatus.MEMBER

    @property
    def is_removed(self) -> bool:
        return self.affiliation is not None and self.affiliation.status is GroupStatus.REMOVED


class ConfirmationResult(NamedTuple):
    """The result of a confirmation.

    ``incomplete_shards`` lists the shards that their owners don't have, because they were elsewhere during the
    backup.
    """

    table: ShardOwnerTable
    incomplete_shards: list[int]


async def probe_cluster(connect: GroupConnector, urls: Sequence[str], deadline: float) -> DiscoveredCluster:
    """Ask whichever cluster is at ``urls`` what it is. Raises ``RaftkvError``."""
    state = await connect(urls, None).state(deadline=deadline)
    shards = state.decode_shards()
    ids = ("", "") if shards is None else (shards.membership.store_id, shards.membership.group_id)
    return await _fetch_cluster_details(
        connect(urls, GroupIdentity(*ids, state.cluster_id)), urls, state, deadline
    )


async def _fetch_cluster_details(
    client: GroupClient, urls: Sequence[str], state: GroupState, deadline: float
) -> DiscoveredCluster:
    shards = state.decode_shards()
    urls = tuple(state.urls or urls)
    if shards is None:
        return DiscoveredCluster(client, urls, state, None, None, await client.is_empty(deadline=deadline))
    table = await client.table(deadline=deadline)
    return DiscoveredCluster(
        client,
        urls,
        state,
        shards.membership,
        ShardOwnerTable.decode(table) if table else None,
        is_empty=False,
    )


class RestoreConfirmation:
    """One ``raftkv shards confirm``, on a node of the home cluster."""

    def __init__(
        self,
        own: GroupClient,
        connect: GroupConnector,
        change_table: TableUpdater,
        ancestors: Sequence[str],
        *,
        replace: bool,
    ) -> None:
        """``ancestors`` are the clusters that this cluster was restored from. With ``replace``, the restored
        groups take the places of the old groups. Otherwise, they become a separate store.
        """
        self._local_group = own
        self._connect = connect
        self._change_table = change_table
        self._ancestors = ancestors
        self._replace = replace

    async def commit_new_table(
        self, addresses: Mapping[str, Sequence[str]], deadline: float
    ) -> ConfirmationResult:
        """Stores the table with the new incarnations. Raises ``ChangeRefused`` if they don't form a store.

        ``addresses`` has the URLs of the groups that aren't where the table says, by name.
        """
        home = await _fetch_cluster_details(
            self._local_group, (), await self._local_group.state(deadline=deadline), deadline
        )
        _check_is_home_cluster(home, addresses)
        old, found = await self._discover_clusters(home, addresses, deadline)
        if not (new := self._find_new_incarnations(old, found)):
            if all(each.is_live for each in found.values()):
                raise ChangeRefused(
                    "all groups serve, so there is nothing to confirm. If a restored one is elsewhere, name "
                    "it with --group NAME=URLS"
                )
            # An earlier run has already stored the decision.
            return ConfirmationResult(old, [])
        try:
            states = await self._adopt_clusters(old, found, deadline)
            if self._replace:
                await self._fence_old_incarnations(old, new, deadline)
            table = await self._change_table(
                lambda now: self._build_new_table(now, old, found, states), deadline
            )
        except RaftkvError as error:
            error.detail = f"the confirmation isn't complete, so repeat it: {error.detail}"
            error.outcome = Outcome.UNKNOWN
            raise
        held = {name: seen.shards.local_shards for name, seen in states.items() if name in new}
        incomplete = [
            shard
            for shard, owner in enumerate(table.owners)
            if owner.group in held and not held[owner.group][shard].is_complete
        ]
        logger.warning("Restore confirmed", groups=new, replace=self._replace, incomplete_shards=incomplete)
        return ConfirmationResult(table, incomplete)

    # -- which clusters there are --------------------------------------------------------------------------

    async def _discover_clusters(
        self, home: DiscoveredCluster, addresses: Mapping[str, Sequence[str]], deadline: float
    ) -> tuple[ShardOwnerTable, dict[str, DiscoveredCluster]]:
        """Returns the latest table, and a cluster for each group.

        After a restore of the home cluster, the other groups know better which groups there are.
        """
        table = home.table
        is_current = home.table is not None and home.table.home_incarnation == home.state.cluster_id
        answers: dict[_Urls, DiscoveredCluster] = {}
        errors: dict[_Urls, RaftkvError] = {}
        while True:
            former = {} if table is None else {name: group.urls for name, group in table.groups.items()}
            places = {name: tuple(urls) for name, urls in {**former, **addresses}.items()}
            if table is not None:
                if table.home in addresses:
                    raise BadRequest(f"{table.home} is the home cluster: name only other groups with --group")
                del places[table.home]
                if not (self._replace or is_current or set(home.urls) & set(former[table.home])):
                    _require_group_addresses([name for name in places if name not in addresses])
            # The clusters that are replaced may still run, and know of groups that no backup has.
            wanted = (*places.values(), *(former.values() if self._replace and not is_current else ()))
            left = [urls for urls in dict.fromkeys(wanted) if urls not in answers and urls not in errors]
            if not left:
                break
            until = _probe_deadline(deadline)
            results, failed = await gather_group_calls(
                {urls: probe_cluster(self._connect, urls, until) for urls in left}
            )
            answers = answers | results
            errors = errors | failed
            if not is_current:
                table = self._select_latest_table(home, list(answers.values()))
        for name, urls in places.items():
            if urls in errors:
                raise ChangeRefused(
                    f"nothing was changed: group {name} doesn't answer at {','.join(urls)} "
                    f"({errors[urls].detail}). All groups must be running. If it is at new addresses, name "
                    f"them with --group {name}=URLS. If it is lost, name a restored or an empty cluster"
                )
        if table is None:
            raise ChangeRefused("this cluster was not restored from the home cluster of these groups")
        found = {name: answers[urls] for name, urls in places.items()}

        # The last table of a removed group still lists that group.
        if self._replace and not is_current:
            found = {name: each for name, each in found.items() if not each.is_removed}
        return table, {table.home: home, **found}

    def _select_latest_table(
        self, home: DiscoveredCluster, others: Sequence[DiscoveredCluster]
    ) -> ShardOwnerTable | None:
        """Returns this store's latest table: that of the live groups, or else that of the last backup."""
        own_ids = self._ancestors if home.affiliation is None else [home.affiliation.group_id]
        having = [
            ((each.is_live, table.version), table)
            for each in (home, *others)
            if (table := each.table) is not None
            and (table.groups[table.home].id in own_ids or table.home_incarnation in self._ancestors)
        ]
        return max(having, key=itemgetter(0))[1] if having else None

    def _find_new_incarnations(
        self, old: ShardOwnerTable, found: Mapping[str, DiscoveredCluster]
    ) -> list[str]:
        """The names of the groups whose clusters aren't those in the table. Raises ``ChangeRefused``."""
        home = found[old.home].state.cluster_id
        new = [name for name, each in found.items() if old.find_group_name(each.state.cluster_id) != name]
        for name, each in found.items():
            if why := self._find_rejection_reason(old, name, each, home):
                raise ChangeRefused(f"nothing was changed: the cluster at {','.join(each.urls)} {why}")
        if new and not self._replace:
            if live := [name for name in found if name not in new]:
                raise ChangeRefused(
                    f"nothing was changed: {', '.join(new)} would serve together with {', '.join(live)} of "
                    "the running store. To replace the old groups for good, add --replace. For a separate "
                    "store, restore all groups, and name them with --group NAME=URLS"
                )
            if lacking := [name for name, each in found.items() if each.affiliation is None]:
                raise ChangeRefused(
                    f"nothing was changed: the cluster for {lacking[0]} was not restored from a backup of "
                    "this store. To use it all the same, add --replace"
                )
        return new

    def _find_rejection_reason(
        self, old: ShardOwnerTable, name: str, found: DiscoveredCluster, home: str
    ) -> str:
        """Returns why a cluster can't be the group ``name``, or "" if it can. ``home`` is this
        cluster's id.
        """
        joined = found.affiliation
        group = old.groups.get(name)
        cluster_id = found.state.cluster_id
        if cluster_id in old.fenced or (joined is not None and joined.status is GroupStatus.REPLACED):
            return "was replaced for good. Restore it again"
        if joined is None:
            is_fit = name == old.home or (found.is_empty and group is not None and cluster_id != home)
            return "" if is_fit else f"is neither group {name}, nor an empty cluster that could replace it"

        # The group was removed after the backup.
        if group is None:
            is_same = joined.name == name and (joined.store_id == old.store_id or joined.home == home)
        else:
            is_same = joined.name == name and joined.group_id == group.id
        if not is_same:
            return f"is not group {name} of this store"
        is_free = joined.status is GroupStatus.WAITING and joined.home in ("", home)
        return (
            ""
            if is_free or old.find_group_name(cluster_id) == name
            else "belongs to another store, or was removed"
        )

    # -- the decision --------------------------------------------------------------------------------------

    def _choose_store_id(self, old: ShardOwnerTable, found: Mapping[str, DiscoveredCluster]) -> str:
        return old.store_id if self._replace else found[old.home].state.cluster_id

    async def _adopt_clusters(
        self, old: ShardOwnerTable, found: Mapping[str, DiscoveredCluster], deadline: float
    ) -> dict[str, GroupReport]:
        """Makes all clusters obey this home cluster, and returns their states.

        The states no longer change then, unless this home cluster wasn't restored.
        """
        home = found[old.home].state.cluster_id
        store_id = self._choose_store_id(old, found)
        revision = max(each.state.restored_revision for each in found.values())
        if any(each.affiliation is None for name, each in found.items() if name != old.home):
            # An empty cluster starts at an unused revision, as it would after a restore.
            revision = choose_unused_revision(max(revision, old.version), time.time())
        for name, each in found.items():
            step: ShardingStep
            if each.affiliation is not None:
                step = steps.Follow(store_id, each.affiliation.home, revision)
            elif name == old.home:
                step = steps.TakeOver(old.encode())
            else:
                step = steps.Join(name, store_id, old.groups[name].id, old.first_lease, revision)
            await send_step(each.client, home, step, deadline=deadline)
        states = await fetch_group_reports({name: each.client for name, each in found.items()}, deadline)
        if missing := [name for name in found if name not in states]:
            raise NoQuorum(f"there is no answer from {', '.join(missing)}")
        return states

    def _build_new_table(
        self,
        now: ShardOwnerTable,
        old: ShardOwnerTable,
        found: Mapping[str, DiscoveredCluster],
        states: Mapping[str, GroupReport],
    ) -> ShardOwnerTable:
        """Returns the table with the new incarnations.

        ``now`` is the home cluster's table. ``old`` is the table that ``found`` was checked against.
        """
        home = found[old.home].state.cluster_id
        groups = {
            name: GroupEntry(states[name].shards.membership.group_id, each.state.cluster_id, each.urls)
            for name, each in found.items()
        }
        if _collect_cluster_ids(now.groups) == _collect_cluster_ids(groups):
            # Another run of the same command was faster.
            return now
        if now.home_incarnation == home and _collect_cluster_ids(now.groups) != _collect_cluster_ids(
            old.groups
        ):
            raise ChangeRefused("the groups have changed meanwhile")
        former = {group.cluster_id for name, group in old.groups.items() if name in found}

        # A home cluster whose confirmation was interrupted is in no table.
        former |= {each.affiliation.home for each in found.values() if each.affiliation is not None}
        replaced = sorted(former - {"", *_collect_cluster_ids(groups), *old.fenced})
        fenced = (*old.fenced, *replaced) if self._replace else ()
        if now.home_incarnation == home:
            groups = {
                name: group._replace(is_leaving=now.groups.get(name, group).is_leaving)
                for name, group in groups.items()
            }
            return now._replace(groups=groups, fenced=fenced)
        live = [name for name, seen in states.items() if seen.shards.is_member]
        owners = [
            recover_owner(
                owner,
                old.home,
                {name: seen.shards.local_shards[shard] for name, seen in states.items()},
                live,
            )
            for shard, owner in enumerate(old.owners)
        ]
        return now._replace(
            groups=groups, owners=owners, store_id=self._choose_store_id(old, found), fenced=fenced
        )

    async def _fence_old_incarnations(
        self, old: ShardOwnerTable, new: Sequence[str], deadline: float
    ) -> None:
        """Fences the old incarnations that answer. The others learn of it when they next ask any group."""
        until = _probe_deadline(deadline)
        former = {name: old.group_identity(name) for name in new if name in old.groups}
        _, errors = await gather_group_calls(
            {
                name: self._connect(old.groups[name].urls, each).fence(each.incarnation, deadline=until)
                for name, each in former.items()
            }
        )
        if errors:
            logger.warning("Replaced clusters don't answer: stop them if they still run", groups=list(errors))


def _probe_deadline(deadline: float) -> float:
    """The deadline of calls to clusters that may be gone."""
    now = asyncio.get_running_loop().time()
    return now + (deadline - now) * _PROBE_TIME_FRACTION


def _check_is_home_cluster(home: DiscoveredCluster, addresses: Mapping[str, Sequence[str]]) -> None:
    """Raises an error unless this cluster can be a home cluster."""
    joined = home.affiliation
    table = home.table
    if joined is None:
        if not addresses:
            raise NotFound(
                "this store has a single group. If it was restored from a backup that is older than its "
                "other groups, name them with --replace --group NAME=URLS"
            )
    elif table is None or table.home != joined.name:
        raise ChangeRefused(
            f"this is group {joined.name}: send the command to the home cluster, with --group "
            f"{joined.name}={','.join(home.urls)}"
        )


def _require_group_addresses(unnamed: Sequence[str]) -> None:
    """Raises ``ChangeRefused`` if there are groups whose addresses weren't given.

    A copy on other machines doesn't even try the old addresses: what runs there isn't part of the copy.
    """
    if unnamed:
        options = " ".join(f"--group {name}=URLS" for name in unnamed)
        raise ChangeRefused(
            "nothing was changed: this home cluster was restored at new addresses. For a separate store, "
            f"restore all groups, and add {options}. To replace the old home cluster for good, add --replace"
        )


def _collect_cluster_ids(groups: Mapping[str, GroupEntry]) -> set[str]:
    return {group.cluster_id for group in groups.values()}
