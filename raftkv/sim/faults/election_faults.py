"""A fault that scrambles Zab's Fast Leader Election, to test the phases that follow it.

The election nearly always chooses one node, and the right one, which hides mistakes in discovery. Safety must
not depend on that choice (``consensus/variants/zab.py``), so this fault forges the election's messages:
several *contenders* get random ranks that beat every real log, and each is told that its peers support it.
"""

from collections.abc import Sequence
from dataclasses import replace

from raftkv.consensus.messages import Envelope, FollowerInfo, Notification, Vote
from raftkv.consensus.types import MAX_NUMBER, Index, NodeId, Term
from raftkv.sim.faults.injector import FaultInjector


class ElectionFaults:
    """Makes arbitrary nodes propose epochs. All delivered frames pass through ``forge_votes``."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._votes_by_contender: dict[NodeId, Vote] = {}

    def inject_scramble_election(self) -> None:
        """Let one contender fall behind, crash the leader, and scramble the next few election rounds."""
        injector = self._injector
        random = injector.random
        timing = injector.plan.timing
        leader = injector.pick_leader_for_failover()
        others = [server.name for server in injector.other_servers(leader)]
        contenders = random.sample(others, random.randint(1, min(3, len(others))))
        injector.world.trace("the election is scrambled in favor of " + " ".join(contenders))
        self._votes_by_contender = {
            name: Vote(Term(MAX_NUMBER), Index(rank), name) for rank, name in enumerate(contenders)
        }
        cut_links = injector.network.cut_links([(leader.name, random.choice(contenders))])

        def crash_leader() -> None:
            if leader.is_up:
                injector.cut_power(leader)
            injector.heal_links(cut_links)

        injector.call_later(random.uniform(0, timing.election_timeout_min_ms), crash_leader)
        duration_ms = random.uniform(2, 4) * timing.election_timeout_max_ms
        injector.call_later(duration_ms, self._votes_by_contender.clear)

    def forge_votes(self, receiver: NodeId, frame: Sequence[Envelope]) -> Sequence[Envelope]:
        """Return ``frame``, with every vote turned into support for ``receiver`` if that is a contender."""
        vote = self._votes_by_contender.get(receiver)
        if vote is None or self._injector.is_stopped:
            return frame
        forged: list[Envelope] = []
        for envelope in frame:
            message = envelope.message
            if isinstance(message, Notification):
                forged.append(replace(envelope, message=Notification(message.round, vote)))
                forged.append(replace(envelope, message=FollowerInfo(message.round, envelope.term)))
            else:
                forged.append(envelope)
        return forged
