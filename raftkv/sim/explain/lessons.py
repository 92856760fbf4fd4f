"""The playground's lessons: saved runs (``runs.py``) of three nodes, with a text for each part.

A part's text is shown until its last action is done, and must be true all that time. So each part declares
what its text states. tests/unit/sim/test_lessons.py checks that in every frame, and defines the facts'
wording. "n1's log: 1 1 3" gives the entries' terms.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

NODE_COUNT = 3


class Part(NamedTuple):
    text: str
    actions: Sequence[str] = ()
    # What holds in every frame that shows the text.
    facts: Sequence[str] = ()
    # What the text announces, which holds after the last action.
    outcome: Sequence[str] = ()
    # An exercise states no facts, because it is shown whatever the student does next.
    is_exercise: bool = False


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


def _parse_facts(facts: str) -> list[str]:
    return [" ".join(fact.split()) for fact in facts.split(";") if fact]


def _part(text: str, script: str = "", *, facts: str, outcome: str = "") -> Part:
    return Part(" ".join(text.split()), _parse_actions(script), _parse_facts(facts), _parse_facts(outcome))


def _exercise(text: str) -> Part:
    return Part(" ".join(text.split()), is_exercise=True)


_WRITE = (
    _part(
        """Three nodes keep the same list of writes, the log. They have elected n1 as their leader, which
        decides the order. Each election begins a new term, which is numbered. Choose Next to let a client
        send n1 the write x=1.""",
        "write-n1",
        facts="leader: n1; logs are equal",
        outcome="logs with x=1: n1; in flight: AppendEntries",
    ),
    _part(
        """n1 has the write in its log, but only in memory, and sends it to its followers in the message
        AppendEntries. If n1 crashed now, the write might be lost. So the client has to wait.""",
        "next*3",
        facts="n1's log: 1 1; disks with x=1: none; client of x=1: waiting",
        outcome="logs with x=1: n1 n2 n3",
    ),
    _part(
        """All three logs have the entry. Each node writes it to its disk, where it survives a crash. Only
        after that does a follower reply.""",
        "next*2",
        facts="logs with x=1: n1 n2 n3",
        outcome="disks with x=1: n1 n2 n3",
    ),
    _part(
        """All three disks have the entry, but n1 doesn't know that yet: the replies are still in flight. It
        needs a majority, two of three, and its own disk is one of them.""",
        "next",
        facts="disks with x=1: n1 n2 n3; in flight: AppendEntriesReply; x=1 applied by: none",
    ),
    _part(
        """A leader commits a write of its own term once it knows that a majority has it on disk. Then nothing
        can undo it. So n1 has applied it, which sets x, and has answered the client. The followers hear of it
        in a heartbeat, the leader's regular sign of life.""",
        "next*3",
        facts="n1's commit index: 2; client of x=1: ok",
        outcome="x=1 applied by: n1 n2 n3",
    ),
    _exercise(
        """Your turn: make a write vanish. Choose Write at n1, drop both AppendEntries, and kill n1. Play
        until there is a new leader, restart n1, and Play again. That breaks no promise: the client got no
        answer. The entry x=1 survives whatever you do."""
    ),
)

_ELECTION = (
    _part(
        """A follower expects heartbeats from its leader. If its election timer runs out first, it tries to
        become the leader. We kill n1, and let the timers of n2 and n3 expire before either hears from the
        other.""",
        "kill-n1 timer-n2 timer-n3",
        facts="terms: 1 1 1",
        outcome="n1 is down; n2 is pre_candidate; n3 is pre_candidate; in flight: PreVote",
    ),
    _part(
        """Each first asks whether it could win. A node without a leader says yes if the other's log is at
        least as up to date. It only compares the last entries: their terms, and then their indexes. This
        PreVote binds nobody, so both will be candidates in term 2.""",
        "next*4",
        facts="leader: none; logs are equal",
        outcome="n2 is candidate; n3 is candidate; terms: 1 2 2",
    ),
    _part(
        """A node has one vote in each term, and a candidate gives it to itself. The vote goes to disk before
        the requests go out, so that a restart can't lead to a second one.""",
        "next*6",
        facts="n2 is candidate; n3 is candidate; n2's vote: n2; n3's vote: n3",
    ),
    _part(
        """This is a split vote: each has one vote of three, and n1 is down. So term 2 gets no leader. Nothing
        is lost, but writes have to wait.""",
        "next",
        facts="terms: 1 2 2; n2's vote: n2; n3's vote: n3; n1 is down; leader: none; in flight: none",
        outcome="n2 is pre_candidate; n3 is candidate",
    ),
    _part(
        """Timeouts are random, so one timer usually expires well before the other. Here, n2's was first. It
        tries again, for term 3, in which each node has a new vote.""",
        "next*6",
        facts="leader: none; n2's vote: n2",
        outcome="leader: n2; terms: 1 3 3",
    ),
    _part(
        """n2 has won term 3 with two of three votes. Two majorities share a node, which votes once, so a term
        can't have two leaders. n2 begins with an empty entry. Committing it also commits the earlier entries
        in n2's log, but none that only other nodes have.""",
        "next*6",
        facts="leader: n2; terms: 1 3 3; n2's vote: n2; n3's vote: n2; n2's log: 1 3",
        outcome="n2's commit index: 2",
    ),
    _exercise(
        """Your turn: restart n1, and Play. It won't take the leadership back: a heartbeat tells it of
        term 3, and a leader's later term always prevails."""
    ),
)

_PARTITION = (
    _part(
        """We split the network, so that the leader n1 is alone on its side. It can't notice that at once, and
        still accepts a client's write x=1.""",
        "cut-n1-n2 cut-n1-n3 write-n1 next*2",
        facts="leader: n1",
        outcome="cut: n1-n2 n1-n3; logs with x=1: n1",
    ),
    _part(
        """n1 can't commit x=1, and has stepped down. This is the CAP theorem: a store can't be both
        Consistent (one truth) and Available (every running node answers) during a Partition. Raft chooses
        consistency, so only the majority goes on.""",
        "next*13",
        facts="n1 is follower; x=1 applied by: none; cut: n1-n2 n1-n3",
        outcome="leader: n3",
    ),
    _part(
        """n3 leads term 2, and its entry 2 is committed. n1 has another entry 2. A second client sends x=2 to
        the majority.""",
        "write-n3 next*5",
        facts="leader: n3; terms: 1 2 2; n3's entry 2 is committed; n1's log: 1 1",
        outcome="logs with x=2: n2 n3",
    ),
    _part(
        """The second client has its answer, and the first is still waiting. We repair the links, and n3 looks
        for the last entry in which n1's log matches its own.""",
        "heal-n1-n2 heal-n1-n3 next*6",
        facts="client of x=2: ok; client of x=1: waiting",
        outcome="cut: none",
    ),
    _part(
        """n1 has replaced x=1 in its memory, but not yet on its disk. Still, x=1 can't come back, because
        another entry 2 is committed. So n1 has told its client that the write wasn't applied.""",
        "next*2",
        facts="logs with x=1: none; disks with x=1: n1; n1's entry 2 is committed; client of x=1: failed",
    ),
    _part(
        "x=1 is gone from n1's disk, too. n1 stores the leader's entries, and confirms them.",
        "next*3",
        facts="disks with x=1: none; leader: n3",
        outcome="disks with x=2: n1 n2 n3; in flight: none",
    ),
    _part(
        """All logs are equal again. No promise was broken: the first client was never told that x=1 had
        succeeded. The price was that n1 could complete no write during the partition.""",
        facts="logs are equal; client of x=1: failed",
    ),
)

_FIGURE_8 = (
    _part(
        """Is an entry safe once a majority has it? Not always. This is Figure 8 of the Raft paper, with three
        nodes. First, n1 gets x=1, but dies before any other node has it.""",
        "write-n1 disk-n1 drop-n1-n2-AppendEntries drop-n1-n3-AppendEntries kill-n1",
        facts="n2's log: 1; n3's log: 1",
        outcome="n1 is down; disks with x=1: n1",
    ),
    _part(
        """Only n1's disk has x=1, as entry 2 of term 1. Next, n3 wins term 2, and also dies before any other
        node has its own entry 2.""",
        "timer-n3 next*6 drop-n3-n2-Heartbeat drop-n3-n2-AppendEntries disk-n3 kill-n3",
        facts="disks with x=1: n1; n1's log: 1 1; n2's log: 1",
        outcome="n3 is down; n3's log: 1 2",
    ),
    _part(
        """n1 and n3 have different entries at index 2. We bring back n1. It has missed term 2, so it first
        asks for that term. n2 is already in term 2, and refuses, which tells n1 of the term.""",
        "restart-n1 timer-n1 next*3",
        facts="n1's log: 1 1; n3's log: 1 2; n2's term: 2; leader: none",
        outcome="n1 is follower; n1's term: 2",
    ),
    _part(
        "At its second attempt, n1 wins term 3. Then it copies its old entry x=1 to n2.",
        "timer-n1 next*13",
        facts="n3 is down",
        outcome="leader: n1; n1's term: 3; disks with x=1: n1 n2",
    ),
    _part(
        """Look: x=1 is on two of three disks, n1 knows that, and yet it doesn't commit. It waits until a
        majority has entry 3, from its own term. To see why, we drop the message with that entry, and
        kill n1.""",
        "drop-n1-n2-AppendEntries kill-n1",
        facts="disks with x=1: n1 n2; leader: n1; x=1 applied by: none; n1's log: 1 1 3; n2's log: 1 1",
        outcome="n1 is down; in flight: none",
    ),
    _part(
        """We bring back n3. It has missed term 3, so it first asks for that term. n2 is already in term 3,
        and refuses without comparing the logs. That tells n3 of the term.""",
        "restart-n3 timer-n3 next*3",
        facts="n2's term: 3; leader: none",
        outcome="n3 is follower; n3's term: 3",
    ),
    _part(
        """n3 tries again, for term 4, and now the logs decide. n3's ends in term 2, and n2's in term 1. So
        n3's counts as more up to date, although it lacks x=1, and n2 votes for it.""",
        "timer-n3 next*6",
        facts="n3's log: 1 2; n2's log: 1 1; logs with x=1: n1 n2",
        outcome="n2's vote: n3; n2's term: 4",
    ),
    _part(
        "n3 leads term 4, without x=1. A leader makes its followers' logs match its own.",
        "next*5",
        facts="leader: n3; n3's term: 4; logs with x=1: n1 n2",
        outcome="n2's log: 1 2",
    ),
    _part(
        """n2 has replaced x=1, but only in its memory. The disks of n1 and n2 still have it.""",
        "next",
        facts="logs with x=1: n1; disks with x=1: n1 n2",
    ),
    _part(
        """Only n1 has x=1 now, but it could yet commit it: its log ends in term 3, and n2's in term 2, so n2
        would vote for it. That is why n3 doesn't commit its own old entry 2 by counting, either.""",
        "next*2",
        facts="disks with x=1: n1; n1's log: 1 1 3; n2's log: 1 2; n3's commit index: 0",
    ),
    _part(
        """n2 has entry 3, from n3's own term 4. Once that is on the disks of both, neither can ever vote for
        a log that ends in term 3.""",
        "next*2",
        facts="n2's log: 1 2 4; n3's log: 1 2 4; leader: n3",
        outcome="n2's disk: 1 2 4; n3's disk: 1 2 4",
    ),
    _part(
        """n3 has committed entry 3, and with it, its entry 2. So x=1 is lost for good, although a majority
        had it. n1 still has a copy. We restart it, and n3 looks for the last entry in which their logs
        match.""",
        "next restart-n1 next*6",
        facts="n3's commit index: 3; logs with x=1: n1; disks with x=1: n1",
        outcome="n1 is follower",
    ),
    _part(
        "n1 has replaced its entries 2 and 3 in its memory. The last copy of x=1 is on its disk.",
        "next",
        facts="n1's log: 1 2; n1's disk: 1 1 3; logs with x=1: none; disks with x=1: n1",
    ),
    _part(
        "The last copy of x=1 is overwritten. n1 catches up with the leader.",
        "next*4",
        facts="disks with x=1: none; leader: n3",
        outcome="n1's disk: 1 2 4",
    ),
    _part(
        """x=1 is gone. Had n1 committed it by counting, a committed write would be lost. So a leader only
        counts copies of entries from its own term. Had n2 stored the entry of term 3, it would have refused
        n3.""",
        facts="disks with x=1: none; logs are equal; client of x=1: unknown",
    ),
)

_SAME_FAILURE = _part(
    """x=1 is committed, because n1 and n3 have it. But it never reached n2. We kill n1, and n2's timer
    expires first. How does x=1 survive? (In a terminal, the same failure is called
    raftkv compare lagging-successor.)""",
    "kill-n1 timer-n2",
    facts="client of x=1: ok; disks with x=1: n1 n3; logs with x=1: n1 n3",
    outcome="n1 is down; n3 is follower",
)


def _conclude(text: str, *, leader: str) -> Part:
    return _part(
        f"{text} Choose another algorithm above, to see the same failure there.",
        facts=f"leader: {leader}; x=1 applied by: n2 n3",
    )


_THREE_ALGORITHMS = {
    "raft": (
        _SAME_FAILURE,
        _part(
            "In Raft, entries only flow from the leader. So n2, which lacks the committed x=1, must not win.",
            "next*2",
            facts="logs with x=1: n1 n3; leader: none",
        ),
        _part(
            "n3 has refused n2. We let its own timer expire, and n2 has no reason to refuse it.",
            "timer-n3 next*6",
            facts="leader: none; logs with x=1: n1 n3",
            outcome="n2's vote: n3",
        ),
        _part(
            "n3 leads. Only when n2 rejects its new entry does it go back, and send x=1.",
            "next*11",
            facts="leader: n3",
            outcome="disks with x=1: n1 n2 n3",
        ),
        _conclude("Raft has kept x=1 by electing a node that has it.", leader="n3"),
    ),
    "paxos": (
        _SAME_FAILURE,
        _part(
            """In Paxos, any node may win, even n2, which lacks x=1. After a PreVote, which raftkv adds, it
            asks for votes with Prepare. A vote is a Promise, and a voter with a better log adds the entries
            that n2 lacks.""",
            "next*6",
            facts="logs with x=1: n1 n3; leader: none",
            outcome="logs with x=1: n1 n2 n3",
        ),
        _part(
            """n2 leads, and has x=1 from n3's Promise. That didn't say whether x=1 was committed, so n2
            commits it again, together with its no-op. (In Lamport's Paxos, n2 would propose x=1 anew, in its
            own term.)""",
            "next*6",
            facts="leader: n2; n2's log: 1 1 2",
            outcome="n2's commit index: 3",
        ),
        _conclude("Paxos has kept x=1 by handing it to the winner.", leader="n2"),
    ),
    "zab": (
        _SAME_FAILURE,
        _part(
            """In Zab, as ZooKeeper runs it, nodes tell each other their votes, and switch to any better
            node.""",
            "next*3",
            facts="n2 is looking; leader: none",
            outcome="n2's vote: n3",
        ),
        _part(
            """Both vote for n3, which has the better log. n3 proposes a new term, or epoch, with LeaderInfo.
            n2 accepts it with AckEpoch, and says where its log ends.""",
            "next*7",
            facts="n2's vote: n3; n3's vote: n3; n2's log: 1; n3's log: 1 1",
            outcome="terms: 1 2 2",
        ),
        _part(
            "n3 leads. n2's AckEpoch has told it what n2 lacked, so it sends x=1 at once.",
            "next*9",
            facts="leader: n3",
            outcome="disks with x=1: n1 n2 n3",
        ),
        _conclude("Zab has kept x=1 by searching for the best node.", leader="n3"),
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
