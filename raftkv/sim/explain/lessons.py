"""The playground's lessons: saved runs (``runs.py``) of three nodes, with a text for each part.

A part's text describes the cluster when the part begins, and what comes next.
tests/unit/sim/test_lessons.py checks what the texts claim.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

NODE_COUNT = 3


class Part(NamedTuple):
    text: str
    actions: Sequence[str]


class Lesson(NamedTuple):
    title: str
    summary: str
    # The parts of its run, for each algorithm.
    runs: Mapping[str, Sequence[Part]]
    # The actions that have already happened when the lesson opens.
    prelude: Sequence[str] = ()


def _parse_actions(script: str) -> list[str]:
    """Split a script such as ``kill-n1 next*3`` into its actions."""
    actions = []
    for word in script.split():
        action, _, count = word.partition("*")
        actions += [action] * int(count or 1)
    return actions


def _part(text: str, script: str = "") -> Part:
    return Part(" ".join(text.split()), _parse_actions(script))


_WRITE = (
    _part(
        """Three nodes keep the same list of writes, the log. They have elected n1 as their leader, which
        decides the order. Each election begins a new term, which is numbered. Choose Next to let a client
        send n1 the write x=1.""",
        "write-n1",
    ),
    _part(
        """n1 has the write in its log, but only in memory, and sends it to its followers in the message
        AppendEntries. If n1 crashed now, the write might be lost. So the client has to wait, while each node
        writes the entry to its disk.""",
        "next*5",
    ),
    _part(
        """All three disks have the entry, but n1 doesn't know that yet: the replies are still in flight. It
        needs a majority, two of three, and its own disk is one of them.""",
        "next",
    ),
    _part(
        """A leader commits a write of its own term once it knows that a majority has it on disk. Then nothing
        can undo it. Only now does n1 apply it, which sets x, and answer the client. The followers hear of it
        in a heartbeat, the leader's regular sign of life.""",
        "next*3",
    ),
    _part(
        """Your turn: make a write vanish. Choose Write at n1, drop both AppendEntries, and kill n1. Play
        until there is a new leader, restart n1, and Play again. That breaks no promise, because the client
        got no answer, and can try again. x=1 survives whatever you do."""
    ),
)

_ELECTION = (
    _part(
        """A follower expects heartbeats from its leader. If its election timer runs out first, it tries to
        become the leader. We kill n1, and let the timers of n2 and n3 expire at the same moment.""",
        "kill-n1 timer-n2 timer-n3",
    ),
    _part(
        """Each first asks whether it could win. A node says yes if the other's log is up to date, so
        that it lacks no write. This PreVote binds nobody, so both become candidates in term 2.""",
        "next*4",
    ),
    _part(
        """A node has one vote in each term, and a candidate gives it to itself. The vote goes to disk before
        the requests go out, so that a restart can't lead to a second one.""",
        "next*6",
    ),
    _part(
        """This is a split vote: each has one vote of three, so term 2 never gets a leader. Nothing is lost,
        but writes have to wait. Timeouts are random, so now one timer expires well before the other.""",
        "next*7",
    ),
    _part(
        """n2 has won term 3 with two of three votes. Two majorities always share a node, so a term can't have
        two leaders. n2 now commits an empty entry, which would also commit any that n1 has left open.""",
        "next*6",
    ),
    _part(
        """Your turn: restart n1, and Play. It doesn't take the leadership back: a heartbeat tells it of
        term 3, and a node always yields to a later term."""
    ),
)

_PARTITION = (
    _part(
        """The network splits, and the leader n1 is alone on its side. It doesn't know that yet, and accepts a
        client's write x=1.""",
        "cut-n1-n2 cut-n1-n3 write-n1 next*2",
    ),
    _part(
        """n1 can't commit x=1, and has stepped down. The others may be carrying on. This is the CAP
        theorem: a store can't be both Consistent (one truth) and Available (every node answers) during a
        Partition. Raft chooses consistency, so only the majority goes on.""",
        "next*13",
    ),
    _part(
        """n3 leads term 2, and its entry 2 is committed. n1 has another entry 2. A second client now sends
        x=2 to the majority.""",
        "write-n3 next*5",
    ),
    _part(
        """The second client has its answer, and the first is still waiting. We repair the links.""",
        "heal-n1-n2 heal-n1-n3 next*10",
    ),
    _part(
        """n1 has replaced x=1 with the leader's entries, and all logs are equal. No promise was broken: its
        client was never told that the write had succeeded. The price was that n1 served nobody meanwhile."""
    ),
)

_FIGURE_8 = (
    _part(
        """Is an entry safe once a majority has it? Not always. This is Figure 8 of the Raft paper, with three
        nodes. First, n1 gets x=1, but dies before any other node has it.""",
        "write-n1 disk-n1 drop-n1-n2-AppendEntries drop-n1-n3-AppendEntries kill-n1",
    ),
    _part(
        """Only n1's disk has x=1, as entry 2 of term 1. Now n3 wins term 2, and also dies before any other
        node has its own entry 2.""",
        "timer-n3 next*6 drop-n3-n2-Heartbeat drop-n3-n2-AppendEntries disk-n3 kill-n3",
    ),
    _part(
        """Two disks have different entries at index 2. n1 comes back, wins term 3, and copies its old entry
        to n2.""",
        "restart-n1 timer-n1 next*3 timer-n1 next*13",
    ),
    _part(
        """Look: x=1 is on two of three disks, n1 knows that, and yet it doesn't commit. It waits until a
        majority has entry 3, from its own term. To see why, we lose that entry, and bring back n3.""",
        "drop-n1-n2-AppendEntries kill-n1 restart-n3",
    ),
    _part(
        """n3's log ends in term 2, and n2's in term 1. So n3's log counts as more up to date, and n2 will
        vote for it.""",
        "timer-n3 next*3 timer-n3 next*11",
    ),
    _part(
        """n2 has replaced x=1, although a majority had it. Had n1 committed it by counting, a committed write
        would be gone. So a leader only counts entries of its own term. With entry 3 on its disk, n2
        would have refused n3."""
    ),
)

_SAME_FAILURE = """x=1 is committed, because n1 and n3 have it. But it never reached n2. Now n1 is killed, and
    n2's timer expires first. How does x=1 survive? (In a terminal, the same failure is called
    raftkv compare lagging-successor.)"""
_SAME_FAILURE_SCRIPT = "kill-n1 timer-n2"
_TRY_THE_OTHERS = "Choose another algorithm above, to see the same failure there."

_THREE_ALGORITHMS = {
    "raft": (
        _part(_SAME_FAILURE, _SAME_FAILURE_SCRIPT),
        _part("In Raft, entries only flow from the leader. So a node that lacks x=1 must not win.", "next*2"),
        _part(
            "n3 has refused. Its own timer expires next, and n2 has no reason to refuse it.",
            "timer-n3 next*6",
        ),
        _part("n3 leads. Only when n2 rejects its new entry does it go back, and send x=1.", "next*11"),
        _part(f"Raft has kept x=1 by electing a node that has it. {_TRY_THE_OTHERS}"),
    ),
    "paxos": (
        _part(_SAME_FAILURE, _SAME_FAILURE_SCRIPT),
        _part(
            """In Paxos, any node may win. It asks for votes with Prepare, and each vote, a Promise, brings it
            the entries that it lacks.""",
            "next*6",
        ),
        _part(
            """n2 leads, and has x=1 from n3's Promise. It doesn't know that x=1 is committed, so it commits
            it again, together with its no-op.""",
            "next*6",
        ),
        _part(f"Paxos has kept x=1 by handing it to the winner. {_TRY_THE_OTHERS}"),
    ),
    "zab": (
        _part(_SAME_FAILURE, _SAME_FAILURE_SCRIPT),
        _part("In Zab, nodes tell each other their votes, and switch to any better node.", "next*3"),
        _part(
            """Both vote for n3, which has the better log. n3 proposes a new term, or epoch, with LeaderInfo.
            n2 accepts it with AckEpoch, and says where its log ends.""",
            "next*7",
        ),
        _part("n3 leads. It knows what n2 lacks, so it sends x=1 at once.", "next*9"),
        _part(f"Zab has kept x=1 by searching for the best node. {_TRY_THE_OTHERS}"),
    ),
}

LESSONS = {
    "write": Lesson("One write", "From the client to the answer. When is it committed?", {"raft": _WRITE}),
    "election": Lesson(
        "A split vote", "An election with two candidates, and why timeouts are random.", {"raft": _ELECTION}
    ),
    "partition": Lesson(
        "A partition", "The minority's entry is replaced. This is CAP.", {"raft": _PARTITION}
    ),
    "figure-8": Lesson(
        "Figure 8", "Why a leader doesn't commit an earlier term's entry by counting.", {"raft": _FIGURE_8}
    ),
    "algorithms": Lesson(
        "Raft, Paxos and Zab",
        "One failure, and three ways to keep a committed write.",
        _THREE_ALGORITHMS,
        prelude=_parse_actions("write-n1 drop-n1-n2-AppendEntries next*5"),
    ),
}
