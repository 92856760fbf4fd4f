"""Single-decree Paxos, message by message: three acceptors agree on one value.

With raftkv installed, run::

    python examples/single_decree_paxos.py

The proposers P and Q want different values. A, B and C are the acceptors, and L is the learner. A row shows a
message, and then the acceptors' state: ``2 tea@1`` has promised ballot 2, and accepted "tea" in ballot 1.

The algorithm is in ``raftkv/consensus/variants/synod.py`` (internal, not a stable API). This file is only
the network: each scenario decides which acceptors a message reaches. Change that, and try to get two values
chosen.
"""

from raftkv.consensus.variants.synod import AcceptedProposal, Acceptor, PaxosLearner, Proposer


def choose_one_value() -> None:
    network = Network("1. One proposer's value is chosen")
    network.prepare("P", ballot=1, reaches="AB")
    network.accept("P", reaches="AB")
    print("Two of three acceptors are a majority, so C isn't needed.")


def adopt_accepted_value() -> None:
    network = Network("2. A second proposer must adopt the first one's value")
    network.prepare("P", ballot=1, reaches="AB")
    network.accept("P", reaches="AB")
    network.prepare("Q", ballot=2, reaches="BC")
    network.accept("Q", reaches="BC")
    print("Q wanted coffee, but every majority has an acceptor that reports tea.")


def outbid_each_other() -> None:
    network = Network("3. Two proposers outbid each other, until one backs off")
    network.prepare("P", ballot=1, reaches="AB")
    network.prepare("Q", ballot=2, reaches="AB")
    network.accept("P", reaches="AB")
    network.prepare("P", ballot=3, reaches="AB")
    network.accept("Q", reaches="AB")
    network.print_row("Q backs off instead of preparing 4")
    network.accept("P", reaches="AB")
    print("That could have gone on forever, so Raft and Multi-Paxos elect a leader.")


def forget_state() -> None:
    network = Network("4. An acceptor forgets its state, and two values are chosen")
    network.prepare("P", ballot=1, reaches="AB")
    network.accept("P", reaches="AB")
    network.acceptors["B"] = Acceptor()
    network.print_row("B restarts without its state")
    network.prepare("Q", ballot=2, reaches="BC")
    network.accept("Q", reaches="BC")
    print("B should have told Q about tea. That is why there is a write-ahead log.")


class Network:
    """Delivers and prints messages. ``reaches`` has one letter for each acceptor that gets a request."""

    def __init__(self, title: str) -> None:
        self.acceptors = {name: Acceptor[str]() for name in "ABC"}
        self.proposers = {
            "P": Proposer("tea", acceptor_count=len(self.acceptors)),
            "Q": Proposer("coffee", acceptor_count=len(self.acceptors)),
        }
        self.learner = PaxosLearner[str]()
        print(title)
        print_columns("acceptors' state: promised, accepted", list(self.acceptors))

    def prepare(self, sender: str, ballot: int, reaches: str) -> None:
        """Phase 1: ask the acceptors to reject lower ballots, and to report what they have accepted.

        No two proposers may use the same ballot, so P uses odd ones, and Q even ones.
        """
        proposer = self.proposers[sender]
        proposer.start_ballot(ballot)
        self.print_message(sender, reaches, f"prepare {ballot}")
        for name in reaches:
            acceptor = self.acceptors[name]
            if acceptor.prepare(ballot):
                report = f", accepted {format_proposal(acceptor.accepted)}" if acceptor.accepted else ""
                self.print_message(name, sender, f"promise {ballot}{report}")
                proposer.record_promise(name, ballot, acceptor.accepted)
            else:
                self.print_message(name, sender, f"reject {ballot}")

    def accept(self, sender: str, reaches: str) -> None:
        """Phase 2: ask the acceptors to accept a value. Those that do so tell the learner."""
        proposal = self.proposers[sender].proposal
        if proposal is None:
            self.print_row(f"{sender} lacks a majority of promises")
            return
        self.print_message(sender, reaches, f"accept {format_proposal(proposal)}")
        for name in reaches:
            if self.acceptors[name].accept(proposal.ballot, proposal.value):
                self.print_message(name, "L", f"learn {format_proposal(proposal)}")
                self.learner.record_acceptance(name, proposal)
            else:
                self.print_message(name, sender, f"reject {proposal.ballot}")
        if self.learner.is_chosen(proposal, [self.acceptors]):
            self.print_row(f"L learns that {proposal.value} is chosen")

    def print_message(self, sender: str, receivers: str, message: str) -> None:
        self.print_row(f"{sender} -> {','.join(receivers):<5} {message}")

    def print_row(self, event: str) -> None:
        states = [
            f"{acceptor.promised_ballot} {format_proposal(acceptor.accepted)}"
            for acceptor in self.acceptors.values()
        ]
        print_columns(event, states)


def format_proposal(proposal: AcceptedProposal[str] | None) -> str:
    return f"{proposal.value}@{proposal.ballot}" if proposal else "-"


def print_columns(event: str, cells: list[str]) -> None:
    row = event.ljust(40) + "".join(cell.ljust(12) for cell in cells)
    print(row.rstrip())


def main() -> None:
    for scenario in (choose_one_value, adopt_accepted_value, outbid_each_other, forget_state):
        scenario()
        print()


if __name__ == "__main__":
    main()
