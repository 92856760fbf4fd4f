"""Mutants of the rules by which shards move and requests travel between groups, for ``table.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raftkv.client.http.transport import NoReply, NotSent, Response
from raftkv.consensus.types import InvariantBroken
from raftkv.database.sharding import mover as mover_module
from raftkv.database.sharding.restoring import Confirmation
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.sharding import Answer, Forwarded, Sharding
from raftkv.errors import ShardMoved
from raftkv.kv.commands import steps
from raftkv.kv.commands.results import Result
from raftkv.kv.machine.sharding import copying as copying_module
from raftkv.kv.machine.sharding import moves as moves_module
from raftkv.kv.machine.sharding.copying import Rest
from raftkv.kv.machine.sharding.owners import Owner, Send, next_action
from raftkv.kv.machine.shards import GroupStatus, Holding, Shards, Stage, advance
from raftkv.kv.machine.state import State
from raftkv.kv.store.ring import shard_of
from raftkv.server.sharding.group_connections import Connections
from raftkv.server.sharding.other_groups import HttpGroups
from raftkv.sim.history.operators import SECOND
from raftkv.sim.history.plan import HistoryPlan
from tools.mutants import history_scenarios
from tools.mutants.history_scenarios import BUSY, scenario

Patch = tuple[Any, str, Any]


def _thaw_at_once(owner: Owner, held: Callable[[str], Holding]) -> Send | Owner | None:
    """The source continues although the target may still be activated."""
    action = next_action(owner, held)
    is_frozen = held(owner.group).stage is Stage.FROZEN
    return Send(owner.group, steps.Thaw) if owner.gives_up and is_frozen else action


def _any_epoch(held: Holding, step: type[steps.OfMove], epoch: int) -> Holding | None:
    return (
        advance(held, step, epoch) or advance(held, step, held.epoch) or advance(held, step, held.epoch + 1)
    )


def _idempotency_keys_left_behind() -> Patch:
    original = copying_module.read_rest

    def read_rest(*arguments: Any) -> Rest:
        rest = original(*arguments)
        return rest._replace(pieces=[(shard, leases, [], []) for shard, leases, _, _ in rest.pieces])

    return copying_module, "read_rest", read_rest


def _revision_not_raised() -> Patch:
    original = moves_module.execute

    def execute(state: State, home: str, step: Any) -> Result:
        before = state.store.revision
        result = original(state, home, step)
        if isinstance(step, steps.Import | steps.Activate) and state.store.revision > before + 1:
            state.store.revision = before + 1
        return result

    return moves_module, "execute", execute


def _frozen_shards_read(self: Sharding, key: bytes) -> None:
    """Writes are still rejected, when they are applied."""
    shards, shard = self.shards, shard_of(key)
    if shards is not None and shards.held[shard].stage not in (Stage.SERVING, Stage.FROZEN):
        raise self.moved(shard)


@scenario(HistoryPlan(archives=(0,), joins=True))
async def read_at_the_former_owner(stage: history_scenarios.Stage) -> None:
    """A follower misses a move, so it accepts a read. When it has caught up, the shard is frozen."""
    shard, target = shard_of(BUSY), stage.clusters.live[SECOND]
    await stage.operators.join()
    await stage.put(BUSY)
    follower = next(each for each in stage.servers if not each.leads)
    network = stage.home.network
    links = network.cut(network.links_of(follower.name))

    # The operator can't ask a paused node.
    follower.pause()
    stage.home.ask(f"move {shard}", lambda admin, deadline: admin.move(shard, SECOND, deadline))
    follower.resume()
    while not target.serving[shard]:  # noqa: ASYNC110 - the time is virtual
        await asyncio.sleep(0.001)

    # The mover doesn't learn that the target serves, so the source keeps its frozen copy.
    stage.clusters.sockets.cuts.update(map(target.client_host, target.servers))
    await stage.put(BUSY)
    assert follower.node is not None
    get = follower.node.database.get(BUSY, deadline=follower.loop.time() + 2.0)
    reading = follower.loop.create_task(get)
    network.heal(links)
    await asyncio.sleep(3.0)
    with suppress(ShardMoved):
        raise InvariantBroken(f"{follower.name} reads {reading.result()}, which the new owner has replaced")


def _serves_at_once() -> Patch:
    original = Shards.decode

    def decode(data: bytes, restored_revision: int) -> Shards:
        shards = original(data, restored_revision)
        if not shards.affiliation.home:
            shards.affiliate(shards.affiliation._replace(status=GroupStatus.MEMBER))
        return shards

    return Shards, "decode", staticmethod(decode)


def _copy_replaces() -> Patch:
    original = Confirmation.__init__

    def init(self: Confirmation, *arguments: Any, replace: bool) -> None:
        original(self, *arguments, replace=True)

    return Confirmation, "__init__", init


async def _report_nothing(self: ShardAdmin) -> None:
    pass


def _every_request_repeatable() -> Patch:
    original = HttpGroups.send

    async def send(self: HttpGroups, urls: Any, identity: Any, request: Forwarded, deadline: float) -> Answer:
        return await original(self, urls, identity, request._replace(is_repeatable=True), deadline)

    return HttpGroups, "send", send


def _no_reply_means_not_sent() -> Patch:
    original = Connections.open

    async def open_response(self: Connections, *arguments: Any) -> Response:
        try:
            return await original(self, *arguments)
        except NoReply as error:
            raise NotSent(str(error)) from None

    return Connections, "open", open_response


ALL: dict[str, Patch] = {
    "a shard thaws without asking the target": (mover_module, "next_action", _thaw_at_once),
    "epochs of moves aren't compared": (moves_module, "advance", _any_epoch),
    "a shard leaves its idempotency keys behind": _idempotency_keys_left_behind(),
    "a shard's new group keeps its revision": _revision_not_raised(),
    "frozen shards are read": (Sharding, "take", _frozen_shards_read),
    "a restored group serves at once": _serves_at_once(),
    "a copy replaces the store without being told to": _copy_replaces(),
    "groups don't report their addresses": (ShardAdmin, "report", _report_nothing),
    "a forwarded write that may have arrived is repeated": _every_request_repeatable(),
    "a forwarded write without a response counts as not sent": _no_reply_means_not_sent(),
}
