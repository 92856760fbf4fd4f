"""Moves shards between groups. The leader of the home cluster does it, but any number of movers do no harm.

A mover looks at the table and at what both groups have, takes the next step of each move, and looks again
(``kv/owners.py``). So another one can take over at any moment. Only the copy starts again then: the move is
given up, and begins anew.

To keep the time short in which no group serves a shard, all its rows are copied before, and then what has
changed meanwhile, until that is little.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from raftkv.database.groups import GroupApi, GroupState
from raftkv.errors import RaftkvError, WrongStep
from raftkv.kv.copying import Piece, Rest
from raftkv.kv.moves import piece_number
from raftkv.kv.owners import Owner, Send, Table, confirmation, next_action, start
from raftkv.kv.shards import Holding, Shards, Step
from raftkv.logs import get_logger

logger = get_logger(__name__)

LOT = 32  # shards that move together. NB: with 64, no group serves them for twice as long
_FEW_ROUNDS = 5  # of copying changes, before writes must wait
_FEW_CHANGES = 200
_CALL_S = 5.0
_LOOK_S = 0.05  # for a change of the table
_LOOKS = 20  # then the other groups are asked, too
_Groups = Mapping[str, GroupApi]


class _Seen(NamedTuple):
    """What a group has said."""

    state: GroupState
    shards: Shards


@dataclass(slots=True)
class _Copy:
    """What was copied of a lot."""

    id: int  # see ``piece_number``
    began_ms: int  # the source's cluster time
    since: Sequence[int]  # later changes of the source aren't copied yet: see ``read_changes``
    pieces: Counter[int] = field(default_factory=Counter)  # by shard

    def last_piece(self, shard: int) -> int:
        return piece_number(self.id, self.pieces[shard])


class Mover:
    def __init__(
        self,
        groups: Callable[[], _Groups],
        read_table: Callable[[], Table | None],
        change_table: Callable[[Callable[[Table], Table], float], Awaitable[object]],
    ) -> None:
        """``groups``: all groups of the store, by name. ``read_table``: the home cluster's, with its version.
        ``change_table``: applies a function to the current one, until a deadline.
        """
        self._groups = groups
        self._read_table = read_table
        self._change_table = change_table
        self._copies: dict[int, _Copy] = {}  # by shard; those of a lot share one
        self._warned = ""

    async def run(self, may_move: Callable[[], bool]) -> None:
        """Run until cancelled. ``may_move``: whether this node leads the home cluster."""
        while True:
            table = self._read_table() if may_move() else None
            table_version = 0 if table is None else table.version
            if table is None:
                self._copies.clear()
            else:
                try:
                    while may_move() and await self.round():
                        pass
                    self._warned = ""
                except RaftkvError as error:
                    if (reason := error.detail) != self._warned:
                        self._warned = reason
                        logger.warning("Shards not moved, retrying", reason=reason)
            for _ in range(_LOOKS):
                await asyncio.sleep(_LOOK_S)
                if may_move() and (now := self._read_table()) is not None and now.version != table_version:
                    break

    async def round(self) -> bool:
        """Take the next steps. Returns whether there may be others at once."""
        table = self._read_table()
        if table is None:
            return False
        groups = self._groups()
        states = await self._look(groups)
        if table.home not in states or not states[table.home].shards.is_confirmed:
            return False  # it was restored: its table may be outdated
        await self._publish(table, groups, states)
        ready = frozenset(name for name, seen in states.items() if seen.shards.is_confirmed)
        changed = self._confirmed(table, states) or self._started(table, ready)
        if changed:
            await self._save(table, changed)
            return True
        if await self._confirm(table, groups, states):
            return True
        lot = self._next_lot(table, ready)
        if lot:
            owners = {shard: table.owners[shard] for shard in lot}
            return await _Lot(self._copies, groups, states, owners).advance(partial(self._save, table))
        return await self._tidy(table, states)

    async def _look(self, groups: _Groups) -> dict[str, _Seen]:
        """What the groups have; those that don't answer are left out."""
        deadline = _deadline()
        found = await asyncio.gather(
            *(group.call("state", deadline=deadline) for group in groups.values()), return_exceptions=True
        )
        states: dict[str, _Seen] = {}
        for name, state in zip(groups, found, strict=True):
            if isinstance(state, RaftkvError):
                logger.debug("Group doesn't answer", group=name, reason=state.detail)
            elif isinstance(state, BaseException):
                raise state
            elif (shards := (known := GroupState(*state)).shards()) is not None:
                states[name] = _Seen(known, shards)
        return states

    async def _publish(self, table: Table, groups: _Groups, states: Mapping[str, _Seen]) -> None:
        """Give the other groups the current table and accounts."""
        deadline = _deadline()
        others = [(name, state) for name, (state, _) in states.items() if name != table.home]
        known = min((state.accounts_version for _, state in others), default=0)
        version, accounts = await groups[table.home].call("accounts", known, deadline=deadline)
        copy = table._replace(accounts_version=version).encode()
        for name, state in others:
            if state.version >= table.version and state.accounts_version >= version:
                continue
            rows = None if state.accounts_version == version else accounts
            try:
                await groups[name].call("keep", copy, rows, deadline=deadline)
            except RaftkvError as error:  # the next ones need it, too
                logger.warning("Table and accounts not copied, retrying", group=name, reason=error.detail)

    async def _save(self, table: Table, owners: Mapping[int, Owner]) -> None:
        """Store ``owners``, unless the table has others by now than when they were decided."""

        def change(current: Table) -> Table:
            is_same = {
                shard: owner
                for shard, owner in owners.items()
                if current.owners[shard] == table.owners[shard]
            }
            return current.change(is_same)

        await self._change_table(change, _deadline())

    # -- what begins -------------------------------------------------------------------------------------

    def _started(self, table: Table, ready: frozenset[str]) -> dict[int, Owner]:
        """The moves that begin now: one lot at a time."""
        if any(owner.target or owner.former for owner in table.owners if _is_ready(owner, ready)):
            return {}
        begun: dict[int, Owner] = {}
        first: Owner | None = None
        for shard, owner in enumerate(table.owners):
            after = start(owner)
            if after == owner or not _is_ready(after, ready) or len(begun) == LOT:
                continue
            first = first or after
            if (after.group, after.target) == (first.group, first.target):
                begun[shard] = after
        return begun

    def _next_lot(self, table: Table, ready: frozenset[str]) -> list[int]:
        """Shards that move between the same groups."""
        moving = [
            (owner.group, owner.target, owner.former, shard)
            for shard, owner in enumerate(table.owners)
            if (owner.target or owner.former) and _is_ready(owner, ready)
        ]
        return [shard for *groups, shard in moving if groups == list(moving[0][:3])][:LOT]

    async def _tidy(self, table: Table, states: Mapping[str, _Seen]) -> bool:
        """Update the ids and URLs of groups, and remove those that shall leave, and own nothing any more."""
        named = {name for owner in table.owners for name in owner if isinstance(name, str)}
        groups = {
            name: states[name].state.update(group) if name in states else group
            for name, group in table.groups.items()
            if name in named or not group.leaves
        }
        if groups != table.groups:
            await self._change_table(
                lambda current: (
                    current._replace(groups=groups)
                    if (current.groups, current.owners) == (table.groups, table.owners)
                    else current
                ),
                _deadline(),
            )
        return False

    # -- after a restore ---------------------------------------------------------------------------------

    def _confirmed(self, table: Table, states: Mapping[str, _Seen]) -> dict[int, Owner]:
        """The owners that must be stored before a restored group can be confirmed."""
        changed: dict[int, Owner] = {}
        for name, (_, shards) in states.items():
            if not shards.is_confirmed:
                for shard, owner in enumerate(table.owners):
                    _, after = confirmation(owner, name, shards.held[shard])
                    if after != owner:
                        changed[shard] = after
        return changed

    async def _confirm(self, table: Table, groups: _Groups, states: Mapping[str, _Seen]) -> bool:
        """Tell restored groups what they own."""
        deadline = _deadline()
        for name, (state, shards) in states.items():
            if shards.is_confirmed or name == table.home:
                continue
            pairs = zip(table.owners, shards.held, strict=True)
            stages = bytes(confirmation(owner, name, held)[0] for owner, held in pairs)
            step = (Step.CONFIRM, state.restored_revision, [owner.epoch for owner in table.owners], stages)
            logger.warning("Group was restored: its shards are confirmed", group=name)
            await groups[name].call("steps", [step], deadline=deadline)
            return True
        return False


def _is_ready(owner: Owner, ready: frozenset[str]) -> bool:
    """Whether all groups that a move needs answer, and serve."""
    return ready.issuperset(name for name in (owner.group, owner.target, owner.former) if name)


class _Lot:
    """Shards that move between the same two groups: one round of it."""

    def __init__(
        self,
        copies: dict[int, _Copy],
        groups: _Groups,
        states: Mapping[str, _Seen],
        owners: Mapping[int, Owner],
    ) -> None:
        self._copies = copies
        self._groups = groups
        self._states = states
        self._owners = owners
        first = next(iter(owners.values()))
        self._source, self._target = first.group, first.target
        self._deadline = _deadline()

    def _held(self, name: str, shard: int) -> Holding:
        return self._states[name].shards.held[shard]

    async def advance(self, save: Callable[[Mapping[int, Owner]], Any]) -> bool:
        actions = {
            shard: next_action(owner, lambda name, shard=shard: self._held(name, shard))  # type: ignore[misc]
            for shard, owner in self._owners.items()
        }
        decided = {shard: action for shard, action in actions.items() if isinstance(action, Owner)}
        if decided:
            for shard in decided:
                self._copies.pop(shard, None)
            await save(decided)
            return True
        sends = {shard: action for shard, action in actions.items() if isinstance(action, Send)}
        # FREEZE and ACTIVATE come last, for all shards at once.
        order = [Step.STAGE, Step.REFUSE, Step.THAW, Step.DROP, Step.SWEEP, Step.FREEZE, Step.ACTIVATE]
        step = min((each.step for each in sends.values()), key=order.index, default=None)
        if step is None:
            return False
        lot = [shard for shard, each in sends.items() if each.step is step]
        try:
            match step:
                case Step.SWEEP:
                    await self._sweep(sends[lot[0]].group, lot)
                case Step.FREEZE:
                    if pinned := await self._pinned(lot):
                        await save(pinned)
                        return True
                    await self._copy_all(lot)
                    await self._finish(lot)
                case Step.ACTIVATE:
                    await self._finish(lot)
                case _:
                    await self._send(sends[lot[0]].group, step, lot)
        except WrongStep as error:  # pinned, or the changes are compacted, or another mover has copied a part
            logger.warning("Move given up", shards=lot, reason=error.detail)
            await save({shard: self._owners[shard]._replace(gives_up=True) for shard in lot})
        return True

    async def _send(self, name: str, step: Step, lot: Sequence[int]) -> None:
        steps = [(step, shard, self._owners[shard].epoch) for shard in lot]
        await self._groups[name].call("steps", steps, deadline=self._deadline)

    async def _sweep(self, name: str, lot: Sequence[int]) -> None:
        """Delete what is left of shards in a group that doesn't have them."""
        epochs = {shard: self._held(name, shard).epoch for shard in lot}
        after: Any = b""
        while after is not None:
            left, after = await self._groups[name].call("left", lot, after, deadline=_deadline())
            if left:
                steps = [(Step.SWEEP, shard, epochs[shard], keys) for shard, keys in left.items()]
                await self._groups[name].call("steps", steps, deadline=_deadline())
        while lot:  # each time, some leases without keys go. The step is rejected when nothing is left
            steps = [(Step.SWEEP, shard, epochs[shard], []) for shard in lot]
            rejected = await self._groups[name].call("steps", steps, deadline=_deadline())
            lot = [shard for shard, why in zip(lot, rejected, strict=True) if not why]

    # -- copying -----------------------------------------------------------------------------------------

    async def _pinned(self, lot: Sequence[int]) -> dict[int, Owner]:
        """The owners of shards that must stay, because of leases that are older than the shards."""
        if pinned := await self._groups[self._source].call("pinned", lot, deadline=self._deadline):
            logger.warning("Shards stay: keys are attached to leases from before", shards=pinned)
        return {shard: self._owners[shard]._replace(gives_up=True, wanted="") for shard in pinned}

    async def _copy_all(self, lot: Sequence[int]) -> None:
        """Copy all rows, and then what changes meanwhile, until that is little."""
        if any(self._held(self._target, shard).pieces for shard in lot):
            raise WrongStep("another mover has copied a part of it")
        piece = await self._read("rows", lot, b"")
        copy_id = int(asyncio.get_running_loop().time() * 1e6) % (1 << 30)  # no other mover begins just now
        copy = _Copy(copy_id, piece.time_ms, (piece.revision, 0))
        await self._import(self._steps_of(copy, piece))
        while not piece.is_last:
            piece = await self._read("rows", lot, piece.then)
            await self._import(self._steps_of(copy, piece))
        self._copies.update(dict.fromkeys(lot, copy))
        for _ in range(_FEW_ROUNDS):
            if await self._catch_up(copy, lot) <= _FEW_CHANGES:
                return

    async def _catch_up(self, copy: _Copy, lot: Sequence[int]) -> int:
        """Copy what has changed until now. Returns how many keys. NB: not until nothing is left: clients may
        write faster than this copies.
        """
        changed, until = 0, None
        while until is None or copy.since[0] < until:
            piece = await self._read("changes", lot, copy.since)
            await self._import(self._steps_of(copy, piece))
            changed += sum(map(len, piece.rows.values())) // 2
            copy.since, until = piece.then, piece.revision if until is None else until
        return changed

    async def _finish(self, lot: Sequence[int]) -> None:
        """Freeze the shards in the source, copy what has changed since, and activate them in the target.
        No group serves them meanwhile, so this takes only one call to each group, unless much is left.
        """
        copy = self._copies.get(lot[0])
        if copy is None or any(self._copies.get(shard) is not copy for shard in lot):
            raise WrongStep("another mover has copied it")
        source = self._groups[self._source]
        epochs = [(shard, self._owners[shard].epoch) for shard in lot]
        began = asyncio.get_running_loop().time()
        changes, page = await source.call("freeze", epochs, copy.since, copy.began_ms, deadline=_deadline())
        piece, rest = Piece(*changes), Rest(*page)
        steps = self._steps_of(copy, piece)
        if not piece.is_last:
            await self._import(steps)
            copy.since, steps = piece.then, []
            await self._catch_up(copy, lot)
        steps += [self._step(copy, shard, piece.revision, None, [], [], []) for shard in lot]
        while True:
            steps += [self._step(copy, shard, piece.revision, [], *others) for shard, *others in rest.pieces]
            if rest.then is None:
                break
            await self._import(steps)
            page = await source.call("rest", epochs, copy.began_ms, rest.then, deadline=_deadline())
            rest, steps = Rest(*page), []
        for shard, epoch in epochs:
            last = copy.last_piece(shard)
            steps.append((Step.ACTIVATE, shard, epoch, last, *rest.frozen[shard], rest.next_lease))
        await self._import(steps)
        stopped_ms = round((asyncio.get_running_loop().time() - began) * 1000)
        logger.info(
            "Shards moved", shards=len(lot), source=self._source, target=self._target, stopped_ms=stopped_ms
        )

    async def _read(self, method: str, lot: Sequence[int], begin: Any) -> Piece:
        return Piece(*await self._groups[self._source].call(method, list(lot), begin, deadline=_deadline()))

    def _steps_of(self, copy: _Copy, piece: Piece) -> list[tuple[Any, ...]]:
        """The steps that import ``piece``."""
        return [
            self._step(copy, shard, piece.revision, rows, piece.leases.get(shard, []), [], [])
            for shard, rows in piece.rows.items()
        ]

    def _step(self, copy: _Copy, shard: int, *content: Any) -> tuple[Any, ...]:
        """The step that imports the next piece of ``shard``."""
        copy.pieces[shard] += 1
        return (Step.IMPORT, shard, self._owners[shard].epoch, copy.last_piece(shard), *content)

    async def _import(self, steps: Sequence[Any]) -> None:
        """Apply ``steps`` in the target. Raises ``WrongStep`` unless all are applied."""
        failed = await self._groups[self._target].call("steps", steps, deadline=_deadline()) if steps else ()
        if any(failed):
            raise WrongStep(next(filter(None, failed)))


def _deadline() -> float:
    return asyncio.get_running_loop().time() + _CALL_S
