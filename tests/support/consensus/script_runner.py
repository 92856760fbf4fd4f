"""The runner for golden scripts. A script states its intent, then lists commands and their expected output.

Runs are deterministic. Time only advances on command, and the election timeouts of n1, n2 and n3 are 300, 310
and 320 ms. Messages stay in flight until delivered. Writes complete immediately unless the disk is slow.

====================================  ==================================================================
``cluster 3 [NAME=NUMBER ...]``       start n1, n2, n3; names are fields of RaftLimits or RaftTiming
``cluster 3 n1=1,1,2 n2=1,1 ...``     the same, with these terms in their durable logs (as in Figure 7)
``cluster 3 paxos`` ``paxos=n1,n2``   the same; all nodes, or only these, use Paxos elections
``elect n1``                          make n1 leader and apply its no-op everywhere; prints one line
``campaign n1``                       advance time to n1's election timeout, and tick only n1
``wait 50 [n1 ...]``                  advance time, then tick all nodes (or only these) once
``run 1200``                          advance time with a working network; prints only changed roles
``deliver [n1→n2 ...] [first N]``     deliver in-flight messages on these links (also ``n1→*``, ``*→n2``)
``settle``                            deliver messages until none is in flight
``drop [n1→n2 ...]``                  drop in-flight messages
``copy n1→n2 NAME``                   save a copy of a link's in-flight messages
``replay NAME``                       deliver saved messages, late or as duplicates
``cut n1 n2`` ``cut n1→n2``           block a link in both directions; in one direction
``isolate n1`` ``heal``               partition n1 from all nodes; unblock all links
``slow n1`` ``fast n1``               hold writes until ``write``; complete them immediately (default)
``write n1 [N]``                      complete n1's oldest N pending writes (default 1)
``propose n1 a b`` ``read n1 7``      propose batches; request a read (``read n1 7 lease``: lease read)
``clock n1 90``                       restart n1 with a clock that runs at 90% speed
``transfer n1 [n2]``                  request a leadership transfer to n2, or to the best candidate
``avoid n1 REASON``                   mark n1 as unhealthy, so that it avoids leadership
``lost n1 n2``                        notify n1 that its link to n2 broke
``join n4``                           start n4 with an empty membership, ready to be added
``add n1 n4 [promote] [for n2]``      via n1: add learner n4; promote it automatically; replace n2
``promote n1 n4`` ``remove n1 n2``    via n1: make n4 a voter; remove n2
``move n1 n2 n2:2``                   via n1: change n2's address. All four accept a trailing ``force``
``members``                           print each node's membership, in the notation of ``members.py``
``crash n1 [N]`` ``restart n1``       kill n1 after N of its pending writes; restart it from its disk
``snapshot n1 [N]``                   snapshot n1's applied entries; its log retains the last N (default 0)
``arrive n1→n2`` ``fail n1→n2``       complete the snapshot transfer; abort it
``status`` ``logs`` ``progress n1``   print roles; logs (committed up to |); the followers' progress
====================================  ==================================================================

The output shows messages as they are sent, in the notation of ``text.py``, with ``(lost)`` if the link is
blocked. It also shows role changes, writes (and ``n1 wrote ...`` when a slow write completes), applied
entries and granted reads. docs/raft.md has a legend.
"""

import dataclasses
from collections.abc import Callable, Iterator

from raftkv.consensus import Envelope, Ready
from raftkv.consensus.types import (
    AddLearner,
    Entry,
    Index,
    MembershipChange,
    NodeId,
    PromoteLearner,
    RaftLimits,
    RaftTiming,
    RemoveMember,
    StorageWrite,
    UpdateAddress,
)
from tests.support.consensus.harness import ConsensusCluster, ConsensusServer, Link, SnapshotTransfer, entries
from tests.support.consensus.members import format_membership
from tests.support.consensus.text import (
    format_change_reply,
    format_entries,
    format_entry,
    format_envelope,
    format_progress,
    format_role,
    format_write,
)


def render_script(script: str) -> str:
    """Run the script, and return it with the expected output replaced by the actual output."""
    lines = script.splitlines()
    start = next(i for i, line in enumerate(lines) if line.startswith(">"))
    out = lines[:start]
    runner = ScriptRunner()
    for line in lines[start:]:
        if line.startswith("#"):
            out += ["", line]
        if line.startswith(">"):
            out += [line, *runner.run_command(line[1:].strip())]
    return "\n".join(out) + "\n"


def _make_fixed_uniform(name: str) -> Callable[[float, float], float]:
    """Return a deterministic ``uniform``: n1 gets the lower bound, n2 1/30 of the range more, and so on."""
    share = (int(name[1:]) - 1) / 30
    return lambda low, high: low + share * (high - low)


class ScriptRunner:
    """Executes script commands on a cluster and collects their output."""

    def __init__(self) -> None:
        self._cluster: ConsensusCluster | None = None
        self._lines: list[str] = []
        self._roles: dict[str, str] = {}
        self._copies: dict[str, list[Envelope]] = {}

    @property
    def cluster(self) -> ConsensusCluster:
        assert self._cluster is not None, "a script begins with `cluster`"
        return self._cluster

    def run_command(self, line: str) -> list[str]:
        self._lines = []
        verb, *arguments = line.split()
        action: Callable[..., None] | None = getattr(self, f"_do_{verb}", None)
        if action is None:
            raise ValueError(f"no such command: {line}")
        action(*arguments)
        return self._lines

    # -- observers -----------------------------------------------------------------------------------------

    def _on_send(self, envelope: Envelope) -> None:
        lost = " (lost)" if (envelope.sender, envelope.receiver) in self.cluster.cuts else ""
        self._lines.append(format_envelope(envelope) + lost)

    def _on_ready(self, server: ConsensusServer, ready: Ready) -> None:
        assert server.node is not None
        role = format_role(server.node)
        if self._roles.get(server.node_id) != role:
            self._roles[server.node_id] = role
            self._lines.append(role)
        if ready.installed_snapshot is not None:
            meta = ready.installed_snapshot
            self._lines.append(f"{server.node_id} installs the snapshot {meta.index}@{meta.term}")
        if ready.write is not None:
            self._lines.append(f"{server.node_id} writes {format_write(ready.write)}")
        if ready.committed:
            self._lines.append(f"{server.node_id} applies {format_entries(ready.committed)}")
        for change_reply in ready.change_replies:
            self._lines.append(f"{server.node_id}'s client hears: {format_change_reply(change_reply.reply)}")
        for rejection in ready.transfer_rejections:
            self._lines.append(f"{server.node_id}'s client hears: {rejection.reason}")
        self._lines += [
            f"{server.node_id} may read {grant.read_id} at {grant.index}" for grant in ready.read_grants
        ]

    def _on_stream(self, stream: SnapshotTransfer) -> None:
        self._lines.append(f"{format_envelope(stream.envelope)} is on its way")

    def _on_write(self, server: ConsensusServer, write: StorageWrite) -> None:
        if server.disk.slow:
            self._lines.append(f"{server.node_id} wrote {format_write(write)}")

    # -- commands ------------------------------------------------------------------------------------------

    def _do_cluster(self, size: str, *options: str) -> None:
        logs: dict[str, list[Entry]] = {}
        numbers: dict[str, int] = {}
        names = [f"n{i}" for i in range(1, int(size) + 1)]
        paxos: list[str] = []
        for option in options:
            name, _, value = option.partition("=")
            if name == "paxos":
                paxos = value.split(",") if value else names
            elif name.startswith("n") and name[1:].isdigit():
                logs[name] = entries(*map(int, value.split(",")))
            else:
                numbers[name] = int(value)
        limit_names = {field.name for field in dataclasses.fields(RaftLimits)}
        limits = RaftLimits(**{name: value for name, value in numbers.items() if name in limit_names})
        timing = RaftTiming(**{name: value for name, value in numbers.items() if name not in limit_names})
        self._cluster = ConsensusCluster(
            names, uniform=_make_fixed_uniform, limits=limits, timing=timing, logs=logs, paxos=paxos
        )
        self._cluster.on_ready = self._on_ready
        self._cluster.on_send = self._on_send
        self._cluster.on_write = self._on_write
        self._cluster.on_stream = self._on_stream
        self._roles = {name: format_role(self._cluster.node(name)) for name in names}

    def _do_elect(self, name: str) -> None:
        self.cluster.elect(name)
        self._lines = [self._roles[name]]

    def _do_campaign(self, name: str) -> None:
        self.cluster.campaign(name)

    def _do_wait(self, ms: str, *names: str) -> None:
        self.cluster.now_ms += float(ms)
        for name in names or [server.node_id for server in self.cluster.live_servers]:
            self.cluster.tick(name)

    def _do_run(self, ms: str) -> None:
        self.cluster.run(float(ms))
        self._lines = [line for line in self._lines if line in self._roles.values()]

    def _match_links(self, patterns: list[str]) -> Iterator[Link]:
        """Yield the non-empty links that match one of ``patterns``. An empty list matches every link."""
        wanted = [pattern.split("→") for pattern in patterns] or [["*", "*"]]
        for link, queue in sorted(self.cluster.links.items()):
            if queue and any(
                source in ("*", link[0]) and target in ("*", link[1]) for source, target in wanted
            ):
                yield link

    def _do_deliver(self, *words: str) -> None:
        patterns = list(words)
        limit = None
        if "first" in patterns:
            position = patterns.index("first")
            limit = int(patterns[position + 1])
            patterns = patterns[:position]
        for link, count in [(link, len(self.cluster.links[link])) for link in self._match_links(patterns)]:
            for _ in range(count if limit is None else min(limit, count)):
                if link not in self.cluster.cuts:
                    self.cluster.deliver(link)

    def _do_settle(self) -> None:
        self.cluster.settle()

    def _do_drop(self, *patterns: str) -> None:
        for link in list(self._match_links(list(patterns))):
            self._lines += [f"{format_envelope(envelope)} (lost)" for envelope in self.cluster.links[link]]
            self.cluster.links[link].clear()

    def _do_copy(self, link: str, name: str) -> None:
        source, target = link.split("→")
        self._copies[name] = list(self.cluster.links[(source, target)])
        self._lines += [format_envelope(envelope) for envelope in self._copies[name]]

    def _do_replay(self, name: str) -> None:
        for envelope in self._copies[name]:
            self.cluster.receive(envelope)

    def _do_cut(self, one: str, other: str = "") -> None:
        if other:
            self.cluster.cut(one, other)
        else:
            self.cluster.cut(*one.split("→"), both=False)

    def _do_isolate(self, name: str) -> None:
        self.cluster.isolate(name)

    def _do_heal(self) -> None:
        self.cluster.heal()

    def _do_slow(self, name: str) -> None:
        self.cluster.servers[name].disk.slow = True

    def _do_fast(self, name: str) -> None:
        self.cluster.servers[name].disk.slow = False
        self.cluster.turn(self.cluster.servers[name])

    def _do_write(self, name: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self.cluster.complete_write(name)

    def _do_propose(self, name: str, *batches: str) -> None:
        if not self.cluster.propose(name, *(batch.encode() for batch in batches)):
            self._lines.append("refused")

    def _do_clock(self, name: str, percent: str) -> None:
        self.cluster.clock_rates[name] = int(percent) / 100
        self.cluster.restart(name)

    def _do_read(self, name: str, read_id: str, *words: str) -> None:
        if not self.cluster.read(name, int(read_id), by_lease="lease" in words):
            self._lines.append("refused")

    def _do_transfer(self, name: str, target: str = "") -> None:
        if reason := self.cluster.transfer_leadership(name, target or None):
            self._lines.append(f"rejected: {reason}")

    def _do_avoid(self, name: str, *reason: str) -> None:
        self.cluster.node(name).set_unhealthy_reason("holder", " ".join(reason))

    def _do_join(self, name: str) -> None:
        self.cluster.join(name)

    def _change_members(self, name: str, change: MembershipChange, *words: str) -> None:
        if not self.cluster.change_members(name, change, force="force" in words):
            self._lines.append("refused")

    def _do_add(self, name: str, node: str, *words: str) -> None:
        replaces = NodeId(words[words.index("for") + 1]) if "for" in words else None
        change = AddLearner(NodeId(node), f"{node}:1", "promote" in words, replaces)
        self._change_members(name, change, *words)

    def _do_promote(self, name: str, node: str, *words: str) -> None:
        self._change_members(name, PromoteLearner(NodeId(node)), *words)

    def _do_remove(self, name: str, node: str, *words: str) -> None:
        self._change_members(name, RemoveMember(NodeId(node)), *words)

    def _do_move(self, name: str, node: str, address: str, *words: str) -> None:
        self._change_members(name, UpdateAddress(NodeId(node), address), *words)

    def _do_members(self) -> None:
        for server in self.cluster.servers.values():
            if server.node is not None:
                self._lines.append(f"{server.node_id} {format_membership(server.node.membership)}")

    def _do_lost(self, name: str, peer: str) -> None:
        self.cluster.peer_lost(name, peer)

    def _do_snapshot(self, name: str, keep: str = "0") -> None:
        meta = self.cluster.snapshot(name, int(keep))
        self._lines.insert(0, f"{name} has a snapshot {meta.index}@{meta.term}")

    def _find_snapshot_transfer(self, link: str) -> SnapshotTransfer:
        ends = tuple(link.split("→"))
        return next(s for s in self.cluster.streams if (s.envelope.sender, s.envelope.receiver) == ends)

    def _do_arrive(self, link: str) -> None:
        self.cluster.finish_snapshot_transfer(self._find_snapshot_transfer(link))

    def _do_fail(self, link: str) -> None:
        self.cluster.finish_snapshot_transfer(self._find_snapshot_transfer(link), arrives=False)

    def _do_crash(self, name: str, written: str = "0") -> None:
        self.cluster.crash(name, int(written))
        self._roles.pop(name)

    def _do_restart(self, name: str) -> None:
        self.cluster.restart(name)
        self.cluster.turn(self.cluster.servers[name])

    def _do_status(self) -> None:
        for server in self.cluster.servers.values():
            self._lines.append(format_role(server.node) if server.node else f"{server.node_id} is down")

    def _do_logs(self) -> None:
        for server in self.cluster.servers.values():
            if server.node is None:
                self._lines.append(f"{server.node_id} is down")
                continue
            log = server.node.log
            texts = [format_entry(entry) for entry in log.slice(Index(log.boundary.index + 1))]
            texts.insert(server.node.commit_index - log.boundary.index, "|")
            if log.boundary.index:
                texts.insert(0, f"({log.boundary.index}@{log.boundary.term})")
            self._lines.append(f"{server.node_id}: {' '.join(texts)}")

    def _do_progress(self, name: str) -> None:
        self._lines += format_progress(self.cluster.node(name))
