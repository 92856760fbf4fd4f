"""Recovery: whatever has happened, a majority elects a leader and commits again.

A cluster that does nothing violates no safety property, so this is a check of its own. It imagines a power
failure in every state that a search has reached. The servers then start from their disks, with real timeouts
and a perfect network: once all of them, and once without each one. Unlike the search, it tries only one run
from there.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random

from raftkv.consensus import Envelope
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import RaftTiming
from tools.explore.model import State
from tools.explore.properties import Violation
from tools.explore.server import Event, Server

# In virtual time. That is enough for more than thirty elections.
_TIME_LIMIT_MS = 20_000
_LATENCY_MS = 1.0


@dataclass
class RecoveryCheck:
    """Checks each distinct set of disks once."""

    recovered_count: int = 0
    # The sets that lack a majority, or that wait for a repair (``_must_recover``).
    excused_count: int = 0

    def run(self, states: Iterable[State], on_progress: Callable[[], None]) -> tuple[State, Violation] | None:
        """Return the first state from which the servers don't recover, or None if there is none."""
        seen = set()
        for state in states:
            on_progress()
            everyone = [server_state.server for server_state in state.servers]
            for down in (None, *everyone):
                survivors = [server for server in everyone if server is not down]
                disks = tuple((server.name, server.disk) for server in survivors)
                if disks in seen:
                    continue
                seen.add(disks)
                servers = _restart(survivors)
                if not _must_recover(servers, is_everyone=down is None):
                    self.excused_count += 1
                elif _recovers(servers):
                    self.recovered_count += 1
                else:
                    return state, _make_violation(servers, down)
        return None


def _restart(servers: Sequence[Server]) -> list[Server]:
    uniform = Random(0).uniform
    return [Server(old.name, old.disk, old.algorithm, RaftTiming(), uniform=uniform) for old in servers]


def _must_recover(servers: Sequence[Server], *, is_everyone: bool) -> bool:
    """Return False if too few voters are up, or if too many wait for entries that no running voter has."""
    intact = [server for server in servers if not server.node.is_repairing_log]
    if is_everyone and len(intact) == len(servers):
        return True
    if len(intact) < len(servers):
        # Only a leader can repair a log, so a learner's copy doesn't help.
        intact = [server for server in intact if server.node.can_campaign]
    if not intact:
        return False
    best = max(intact, key=lambda server: server.disk.log_end)
    able_to_vote = {server.name for server in servers if server.disk.lost_log_end <= best.disk.log_end}

    # The last membership in its log may or may not be committed, so the one before it may be in effect, too.
    return all(
        len(able_to_vote.intersection(voters)) >= majority_size(len(voters))
        for membership in best.node.committed_and_pending_memberships[-2:]
        for voters in membership.voter_sets
    )


def _recovers(servers: Sequence[Server]) -> bool:
    """Run the servers. Return whether a leader commits its whole log, and ends any membership change."""
    in_flight: list[Envelope] = []
    while (now_ms := servers[0].now_ms) < _TIME_LIMIT_MS:
        elapsed_ms = _LATENCY_MS
        if not in_flight:
            elapsed_ms += max(0.0, min(server.node.tick_due_at_ms for server in servers) - now_ms)
        arrived = in_flight
        in_flight = []
        for server in servers:
            events = [Event("clock", elapsed_ms)]
            events += [Event("receive", envelope) for envelope in arrived if envelope.receiver == server.name]
            for event in events:
                in_flight += server.handle(event).sent

            # With real timeouts, these events do nothing until their timer is due.
            in_flight += server.handle(Event("heartbeat" if server.is_leader else "timeout")).sent
            node = server.node
            is_settled = node.commit_index == node.log.last_index and not node.membership.is_joint
            if server.is_leader and is_settled and server.name in node.membership.voters:
                return True
    return False


def _make_violation(servers: Sequence[Server], down: Server | None) -> Violation:
    names = ", ".join(server.name for server in servers)
    condition = f"If {down.name} fails now, and the others restart" if down else "If all nodes restart now"
    return Violation(
        "recovery", f"{condition}, {names} commit no write, although they are a connected majority."
    )
