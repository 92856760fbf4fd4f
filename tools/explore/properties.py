"""The safety properties: what must never happen, in any run (Raft paper, Figure 3 and section 8).

They speak of the past, which the nodes may have forgotten. So each state of the cluster also has a
``History``, which only the checker sees.
"""

from typing import NamedTuple

from raftkv.consensus.types import Entry, EntryKind, LogEnd, NodeId, Term
from tools.explore.server import Output, Server

PROPERTIES = {
    "election safety": "a term has at most one leader",
    "leader completeness": "a leader has every entry that was committed in an earlier term",
    "state machine safety": "all nodes apply the same entry at each index",
    "linearizable reads": "a read sees every entry that was committed before it began",
    # These two are checked in ``model.py`` and ``recovery.py``.
    "crash freedom": "the core raises no exception",
    "recovery": "a connected majority elects a leader, and commits",
}


class Violation(Exception):
    """A run has broken ``PROPERTIES[name]``. ``harm`` is a sentence about what that means for users."""

    def __init__(self, name: str, harm: str) -> None:
        super().__init__(f"{name}: {harm}")
        self.name = name
        self.harm = harm


class Election(NamedTuple):
    """An election that was won, with the winner's log at that time."""

    term: Term
    leader: NodeId
    # The entries up to this index were in a snapshot.
    snapshot_index: int
    entries: tuple[Entry, ...]


class Commit(NamedTuple):
    entry: Entry
    # The term in which the entry was committed, which may be later than its own.
    term: Term


class History(NamedTuple):
    """All that a run has promised so far. Methods return a new history, or raise ``Violation``."""

    elections: frozenset[Election] = frozenset()
    # In log order.
    commits: tuple[Commit, ...] = ()
    # For each read, the last index that it must see. A read's id is its position here.
    reads: tuple[int, ...] = ()

    def with_new_read(self, *, must_see_no_ops: bool) -> History:
        indexes = [
            entry.index for entry, _ in self.commits if must_see_no_ops or entry.kind is EntryKind.BATCH
        ]
        return self._replace(reads=(*self.reads, max(indexes, default=0)))

    def with_event(self, server: Server, output: Output) -> History:
        """Record what ``server`` has just done, and check all properties."""
        history = self
        if server.is_leader:
            history = history._with_leader(server)
        if output.installed_snapshot:
            history._check_state_machine_safety(server, LogEnd.from_entry(output.installed_snapshot))
        for entry in output.committed:
            if entry.index > len(history.commits):
                history = history._replace(
                    commits=(*history.commits, Commit(entry, server.node.current_term))
                )
            history._check_state_machine_safety(server, entry)
        for grant in output.read_grants:
            history._check_read(server, grant.read_id, grant.index)
        history._check_leader_completeness()
        return history

    def _with_leader(self, server: Server) -> History:
        """Record an election that ``server`` has just won, and check election safety."""
        term = server.node.current_term
        earlier = next((election for election in self.elections if election.term == term), None)
        if earlier is None:
            election = Election(term, server.name, server.node.log.boundary.index, server.entries)
            return self._replace(elections=self.elections | {election})
        if earlier.leader != server.name:
            raise Violation(
                "election safety",
                f"{earlier.leader} and {server.name} both lead term {term}, so they can put different writes "
                "at the same index, and followers can't tell these entries apart.",
            )
        return self

    def _check_leader_completeness(self) -> None:
        for election in sorted(self.elections):
            for entry, commit_term in self.commits[election.snapshot_index :]:
                if commit_term < election.term and entry not in election.entries:
                    raise Violation(
                        "leader completeness",
                        f"{describe_commit(entry)}, but it is lost, because {election.leader} leads term "
                        f"{election.term} without it, and will overwrite it on all nodes.",
                    )

    def _check_state_machine_safety(self, server: Server, applied: Entry | LogEnd) -> None:
        """Check an applied entry, or the ``LogEnd`` of an installed snapshot."""
        position = LogEnd.from_entry(applied) if isinstance(applied, Entry) else applied
        committed = self.commits[position.last_index - 1].entry
        if applied not in (committed, LogEnd.from_entry(committed)):
            shown = format_entry(applied) if isinstance(applied, Entry) else "another snapshot"
            raise Violation(
                "state machine safety",
                f"{server.name} applies {shown} at index {committed.index}, where "
                f"{format_entry(committed)} was committed, so the nodes have different data from now on.",
            )

    def _check_read(self, server: Server, read_id: int, index: int) -> None:
        if index < self.reads[read_id]:
            missed = self.commits[self.reads[read_id] - 1].entry
            raise Violation(
                "linearizable reads",
                f"{describe_commit(missed)}, but a read that began later doesn't see it, because "
                f"{server.name} has only applied the entries up to index {index}.",
            )


def format_entry(entry: Entry) -> str:
    """Format an entry as docs/raft.md does: ``2@1`` for a no-op, and ``2@1:x`` for a client's write."""
    suffixes = {EntryKind.NOOP: "", EntryKind.BATCH: ":x", EntryKind.CONFIG: ":members"}
    return f"{entry.index}@{entry.term}{suffixes[entry.kind]}"


def describe_commit(entry: Entry) -> str:
    if entry.kind is EntryKind.BATCH:
        return f"A client was told that its write {format_entry(entry)} had succeeded"
    return f"The entry {format_entry(entry)} was committed"
