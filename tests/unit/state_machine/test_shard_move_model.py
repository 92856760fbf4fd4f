"""Tests for the shard move protocol, by model checking its real transition and planning functions.

Each step that was ever sent may arrive at any later time, repeatedly, or never. Movers may crash and be
replaced, an operator may abort a move at any time, and a group may be restored from a backup. A breadth-first
search visits all reachable states.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.sharding import owners
from raftkv.state_machine.engine.sharding.owners import (
    SendMoveStep,
    ShardOwnership,
    plan_next_move_action,
    plan_shard_for_joining_group,
)
from raftkv.state_machine.engine.sharding.state import LocalShardState, ShardStage, compute_next_shard_state

MAX_WRITES = 2
NAMES = "abc"


class Message(NamedTuple):
    group: str
    step: ShardingStep
    epoch: int
    writes: int = 0  # the writes that ActivateShard carries
    stage: ShardStage = ShardStage.NONE  # the stage that ConfirmGroup sets


class Backup(NamedTuple):
    """A group's backup. Once ``is_restored`` is set, the group must not serve until it is confirmed."""

    group: str
    held: LocalShardState
    writes: int
    is_restored: bool = False


class World(NamedTuple):
    """The global state of one shard. ``groups`` has each group's local state and write count."""

    groups: tuple[tuple[LocalShardState, int], ...]
    owner: ShardOwnership
    acknowledged: int = 0
    sent: frozenset[Message] = frozenset()
    backup: Backup | None = None  # one in each run
    was_restored: bool = False  # so writes after the backup are lost

    def with_group(self, name: str, held: LocalShardState, writes: int) -> World:
        at = NAMES.index(name)
        return self._replace(groups=(*self.groups[:at], (held, writes), *self.groups[at + 1 :]))

    def held(self, name: str) -> LocalShardState:
        return self.groups[NAMES.index(name)][0]

    def writes(self, name: str) -> int:
        return self.groups[NAMES.index(name)][1]

    def is_confirmed(self, name: str) -> bool:
        return self.backup is None or not self.backup.is_restored or self.backup.group != name

    def serves(self, name: str) -> bool:
        return self.held(name).stage is ShardStage.SERVING and self.is_confirmed(name)


Advance = Callable[[LocalShardState, ShardingStep, int], LocalShardState | None]


def initial_state(groups: int) -> World:
    held = [
        (LocalShardState(ShardStage.SERVING, 1, may_have_keys=True), 0),
        *[(LocalShardState(), 0)] * (groups - 1),
    ]
    return World(tuple(held), ShardOwnership("a"))


def next_states(world: World, moves: int, advance: Advance) -> Iterator[tuple[str, World]]:
    yield from after_backups(world)
    owner = world.owner
    for name, (held, writes) in zip(NAMES, world.groups, strict=False):
        if world.serves(name) and world.acknowledged < MAX_WRITES:
            written = world.with_group(name, held, writes + 1)
            yield f"write in {name}", written._replace(acknowledged=world.acknowledged + 1)
        if not owner.target_group and not owner.former_group and name != owner.group and owner.epoch <= moves:
            yield f"move to {name}", world._replace(owner=ShardOwnership(owner.group, owner.epoch + 1, name))
    if owner.target_group and not owner.is_aborting:
        yield "give up", world._replace(owner=owner._replace(is_aborting=True))
    action = plan_next_move_action(owner, world.held)
    if isinstance(action, ShardOwnership):
        yield f"{action}", world._replace(owner=action)
    elif isinstance(action, SendMoveStep):
        copied = world.writes(owner.group) if action.step_type is steps.ActivateShard else 0
        sent = Message(action.group, action.step_type, owner.epoch, copied)
        yield f"send {sent}", world._replace(sent=world.sent | {sent})
    for message in world.sent:
        if (after := deliver(world, message, advance)) is not None:
            yield f"{message} arrives", after


def after_backups(world: World) -> Iterator[tuple[str, World]]:
    backup = world.backup
    if backup is None:
        return
    name, held, writes, is_restored = backup
    if not held.epoch and not is_restored:  # the backup hasn't been taken yet
        made = Backup(
            name, world.held(name)._replace(epoch=max(1, world.held(name).epoch)), world.writes(name)
        )
        yield f"back up {name}", world._replace(backup=made)
    elif not is_restored and not world.was_restored:
        restored = world.with_group(name, held, writes)
        yield (
            f"restore {name}",
            restored._replace(backup=backup._replace(is_restored=True), was_restored=True),
        )
    elif is_restored:
        stage, owner = plan_shard_for_joining_group(world.owner, name, held)
        if owner != world.owner:
            yield f"{owner}", world._replace(owner=owner)
        else:
            sent = Message(name, steps.ConfirmGroup, owner.epoch, stage=stage)
            yield f"send {sent}", world._replace(sent=world.sent | {sent})


def deliver(world: World, message: Message, advance: Advance) -> World | None:
    name, step, epoch, copied, stage = message
    held = world.held(name)
    writes = world.writes(name)
    if step is steps.ConfirmGroup:
        if world.is_confirmed(name):
            return None
        return world.with_group(name, LocalShardState(stage, epoch, may_have_keys=True), writes)._replace(
            backup=None
        )
    if not world.is_confirmed(name):
        return None
    if step is steps.SweepShard:
        is_left = (
            held.may_have_keys
            and held.epoch == epoch
            and held.stage not in (ShardStage.SERVING, ShardStage.FROZEN)
        )
        return world.with_group(name, held._replace(may_have_keys=False), 0) if is_left else None
    after = advance(held, step, epoch)
    if after is None:
        return None
    return world.with_group(name, after, copied if step is steps.ActivateShard else writes)


def fault(world: World) -> str | None:
    serving = [world.writes(name) for name in NAMES[: len(world.groups)] if world.serves(name)]
    if len(serving) > 1:
        return "two groups serve"
    if world.was_restored:
        return None
    if serving and serving[0] != world.acknowledged:
        return "a write is lost"
    kept = [writes for held, writes in world.groups if held.stage in (ShardStage.SERVING, ShardStage.FROZEN)]
    return None if world.acknowledged in kept else "no group has all writes"


class SearchResult(NamedTuple):
    states: int
    fault: str | None
    stuck: int  # states from which the shard can't be served again


def search(
    groups: int, moves: int, advance: Advance = compute_next_shard_state, restored: str = ""
) -> SearchResult:
    """Explore all reachable states. The group named by ``restored`` may be restored from a backup once."""
    first = initial_state(groups)
    if restored:
        first = first._replace(backup=Backup(restored, LocalShardState(), 0))
    before: dict[World, list[World]] = {first: []}
    queue = deque([first])
    while queue:
        world = queue.popleft()
        for _, after in next_states(world, moves, advance):
            if after not in before:
                if (violation := fault(after)) is not None:
                    return SearchResult(len(before), violation, 0)
                before[after] = []
                queue.append(after)
            before[after].append(world)
    settled = [state for state in before if state.serves(state.owner.group)]
    reached = set(settled)
    queue = deque(settled)
    while queue:
        for predecessor in before[queue.popleft()]:
            if predecessor not in reached:
                reached.add(predecessor)
                queue.append(predecessor)
    return SearchResult(len(before), None, len(before) - len(reached))


def test_shard_moves_between_two_groups_never_lose_writes_or_have_two_owners() -> None:
    result = search(groups=2, moves=2)
    assert result.states > 1_000
    assert result[1:] == (None, 0)


@pytest.mark.deep
def test_shard_moves_among_three_groups_never_lose_writes_or_have_two_owners() -> None:
    result = search(groups=3, moves=3)
    assert result.states > 100_000
    assert result[1:] == (None, 0)


@pytest.mark.parametrize("group", ["a", "b"])
@pytest.mark.deep
def test_restoring_group_from_backup_never_leaves_shard_stuck_or_with_two_owners(group: str) -> None:
    result = search(2, 2, restored=group)
    assert result.states > 5_000
    assert result[1:] == (None, 0)


def test_model_check_finds_two_owners_if_restored_group_serves_without_confirming_ownership(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(World, "is_confirmed", lambda world, name: True)
    assert search(2, 2, restored="a").fault == "two groups serve"


def test_model_check_finds_violation_if_shard_activation_ignores_epoch() -> None:
    def ignore_epoch(held: LocalShardState, step: ShardingStep, epoch: int) -> LocalShardState | None:
        return compute_next_shard_state(held, step, held.epoch if step is steps.ActivateShard else epoch)

    assert search(2, 3, ignore_epoch).fault


def test_model_check_finds_two_owners_if_abort_unfreezes_source_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The source must wait until the target has rejected the move, or the target may be activated later."""

    def unfreeze_on_abort(
        owner: ShardOwnership, held: Callable[[str], LocalShardState]
    ) -> SendMoveStep | ShardOwnership | None:
        here = held(owner.group)
        if owner.is_aborting and here.stage is ShardStage.FROZEN:
            return SendMoveStep(owner.group, steps.UnfreezeShard)
        return owners.plan_next_move_action(owner, held)

    monkeypatch.setattr(f"{__name__}.plan_next_move_action", unfreeze_on_abort)
    assert search(2, 2).fault == "two groups serve"
