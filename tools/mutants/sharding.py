"""Mutants of the rules by which shards move between groups, for ``table.py``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.database.sharding import mover as mover_module
from raftkv.database.sharding.restoring import Confirmation
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.sharding import Sharding
from raftkv.kv.commands import steps
from raftkv.kv.commands.results import Result
from raftkv.kv.machine.sharding import copying as copying_module
from raftkv.kv.machine.sharding import moves as moves_module
from raftkv.kv.machine.sharding.copying import Rest
from raftkv.kv.machine.sharding.owners import Owner, Send, next_action
from raftkv.kv.machine.shards import GroupStatus, Holding, Shards, Stage, advance
from raftkv.kv.machine.state import State
from raftkv.kv.store.ring import shard_of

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


ALL: dict[str, Patch] = {
    "a shard thaws without asking the target": (mover_module, "next_action", _thaw_at_once),
    "epochs of moves aren't compared": (moves_module, "advance", _any_epoch),
    "a shard leaves its idempotency keys behind": _idempotency_keys_left_behind(),
    "a shard's new group keeps its revision": _revision_not_raised(),
    "frozen shards are read": (Sharding, "take", _frozen_shards_read),
    "a restored group serves at once": _serves_at_once(),
    "a copy replaces the store without being told to": _copy_replaces(),
    "groups don't report their addresses": (ShardAdmin, "report", _report_nothing),
}
