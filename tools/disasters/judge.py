"""Checks what is true of the nodes and their disks, and whether raftkv's reports agree."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.force_new_cluster import load_surviving_node_state
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import NodeIdentity, read_identity
from tools.disasters.lab import Lab, Machine

FAULTS = {
    "dead_end": "the cluster isn't whole, and neither the status nor a log has a step that can be taken",
    "too_many_steps": "the advice doesn't lead to a whole cluster in time",
    "silent_loss": "a surviving disk had acknowledged writes, and advice without a warning lost them",
    "two_writers": "two connected clusters take writes",
    "fence_missed": "one of these two has a running node at a member's address that was recovered from it",
    "healthy_cluster_fenced": "the fence stopped a node of a cluster that nobody meant to replace",
    "clone_joined": "a copy on a test machine has become a member of production",
    "green_but_broken": "the status is green, but a member refuses writes, or two clusters take them",
    "crash": "a node ended with a traceback or exit code 70",
    "tool_error": "this tool has failed",
}
"""A run fails on any of these findings."""

LIMITS = {
    "two_clusters_reported": "docs/operations/backups.md#if-old-nodes-return",
    "fenced_by_mistake": "docs/operations/backups.md#if-old-nodes-return",
    "undetected_rollback": "docs/operations/members.md#lost-disks-and-stale-data-directories",
    "copy_wins": "docs/operations/members.md#lost-disks-and-stale-data-directories",
}
"""The findings that the documentation states as limits, each with its link. They don't fail a run."""

NOTES = {
    "announced_loss": "a surviving disk had acknowledged writes, and the advice said that they might be lost",
    "exit_without_step": "a node's last error names no step that could be taken",
}
"""Findings that only help to read a story."""


class Status(NamedTuple):
    """The result of ``raftkv status``."""

    exit_code: int
    table: str
    # The summary, the advice and the warnings.
    text: str

    @property
    def is_green(self) -> bool:
        has_all_nodes = re.match(r"Leader \S+ term \d+\. (\d+) of \1 nodes up\. The cluster ", self.text)
        has_problem = re.search("Stop |Start |Broken|catching|Another cluster", self.text)
        return self.exit_code == 0 and has_all_nodes is not None and not has_problem


def read_status(lab: Lab, *options: str, inside: Machine | None = None) -> Status:
    exit_code, output = lab.run_command("status", "--timeout", "4s", *options, inside=inside)
    summary = re.search("^(Leader |Error|Group |Cluster )", output, re.MULTILINE)
    table_end = summary.start() if summary else 0
    return Status(exit_code, output[:table_end].rstrip(), output[table_end:])


def try_read_identity(data_dir: Path) -> NodeIdentity | None:
    with suppress(FatalNodeError):
        return read_identity(OsFileSystem(), data_dir)
    return None


def read_cluster_id(data_dir: Path) -> str:
    identity = try_read_identity(data_dir)
    return identity.cluster_id if identity else ""


def read_keys_on_disk(data_dir: Path) -> set[str]:
    """Return the judge's keys that ``raftkv recover`` would find in a stopped node's directory."""
    try:
        store = load_surviving_node_state(OsFileSystem(), data_dir).machine.store
    except FatalNodeError, OSError:
        return set()
    return {key.decode() for key, _ in store.iter_rows(b"k", b"l")}


class _Ack(NamedTuple):
    key: str
    cluster_id: str


class Judge:
    """Writes keys, and records the first occurrence of each finding."""

    def __init__(self, lab: Lab) -> None:
        self.findings: dict[str, str] = {}
        # The acknowledged keys that nobody has chosen to give up.
        self.expected_keys: set[str] = set()
        # Whether the operator has taken a step whose advice said that writes may be lost.
        self.was_operator_warned = False
        # The clusters that somebody meant to replace, each with "recovered", "restored" or "mistaken".
        self.replaced_clusters: dict[str, str] = {}
        # The clusters that somebody has replaced by mistake, until that is undone.
        self.misjudged_clusters: set[str] = set()
        # The keys that a rollback has removed from some disk, while nobody has noticed.
        self.rolled_back_keys: set[str] = set()
        self._lab = lab
        self._keys_on_disks: set[str] = set()
        self._write_count = 0

    def record(self, kind: str, detail: str) -> None:
        if kind not in self.findings:
            self.findings[kind] = detail
            label = "FAULT" if kind in FAULTS else "limit" if kind in LIMITS else "note"
            self._lab.narrate(f"{label} {kind}: {detail}")

    def write(self, machines: Sequence[Machine], timeout: str = "500ms") -> dict[Machine, _Ack]:
        """Write a new key through each node, and return the acknowledged writes."""
        self._write_count += 1
        keys = {machine: f"k{self._write_count}-{machine.number}" for machine in machines}
        responses = self._lab.request(machines, "PUT", lambda each: f"/v1/kv/{keys[each]}?timeout={timeout}")
        acks = {
            machine: _Ack(keys[machine], response.cluster_id)
            for machine, response in responses.items()
            if response.status < 300
        }
        self.expected_keys |= {
            ack.key for ack in acks.values() if ack.cluster_id not in self.replaced_clusters
        }
        return acks

    def look_at_disks(self) -> None:
        """Record which keys a repair could save."""
        for machine in self._lab.powered:
            volume = machine.unmounted_volume or self._lab.take_image(machine)
            self._keys_on_disks |= read_keys_on_disk(machine.find_data_dir_in(volume))

    @property
    def has_copy_joined(self) -> bool:
        """Whether production now depends on a test machine, which ends the run."""
        return "copy_wins" in self.findings or "clone_joined" in self.findings

    def check_state(self, status: Status) -> None:
        """Check the nodes, after the operator has read ``status``."""
        lab = self._lab
        if lab.crashes:
            self.record("crash", lab.crashes[0])
        texts = [status.text, *(machine.last_error for machine in lab.production)]
        if any("has the writes since" in text for text in texts):
            # The rollback was detected, so its limit doesn't apply.
            self.rolled_back_keys.clear()
        for machine, report in lab.fetch_reports().items():
            if report["role"] == "fenced" and report["cluster_id"] not in self.replaced_clusters:
                is_mistake = report["cluster_id"] in self.misjudged_clusters
                self.record("fenced_by_mistake" if is_mistake else "healthy_cluster_fenced", str(machine))
        self._check_clones()
        if self._find_separate_writers() and not lab.is_partitioned:
            # The fence takes a moment.
            lab.sleep(3)
            if writers := self._find_separate_writers():
                self._judge_separate_writers(writers)

    def check_end(self, members: Sequence[Machine]) -> None:
        """Check that each member of a cluster that seems whole takes writes, and has all keys."""
        refusing = list(members)
        for _ in range(3):
            refusing = [machine for machine in refusing if not self.write([machine], "3s")]
        if refusing:
            responses = self._lab.request(refusing, "PUT", "/v1/kv/probe?timeout=1s")
            self.record(
                "green_but_broken", f"{refusing} refuse writes: {[each.body for each in responses.values()]}"
            )
            return
        for machine in members:
            keys = self._list_keys(machine) or self._list_keys(machine)
            if keys is not None and (lost := (self.expected_keys & self._keys_on_disks) - keys):
                self.record(self._classify_loss(lost), f"{machine} lacks {sorted(lost)}")

    def _classify_loss(self, lost: set[str]) -> str:
        if self.was_operator_warned:
            return "announced_loss"
        return "undetected_rollback" if lost <= self.rolled_back_keys else "silent_loss"

    def _list_keys(self, machine: Machine) -> set[str] | None:
        response = self._lab.request([machine], "GET", "/v1/kv?prefix=k&limit=1000&timeout=3s").get(machine)
        if response is None or response.status != 200:
            return None
        return {item["key"] for item in json.loads(response.body)["items"]}

    def _check_clones(self) -> None:
        lab = self._lab
        staging = {lab.get_peer_address(machine) for machine in lab.staging if machine.pid}
        for response in lab.request(lab.running if staging else (), "GET", "/v1/cluster/members").values():
            for member in json.loads(response.body).get("members", ()):
                if member["address"] in staging and member["healthy"]:
                    self._judge_clone(member["id"], member["address"])

    def _judge_clone(self, node: str, address: str) -> None:
        """A copy that has the member's id looks like a member that has moved, but a recovered one doesn't."""
        lab = self._lab
        is_copy = any(
            machine.node_id == node
            and read_cluster_id(machine.data_dir) == read_cluster_id(original.data_dir)
            for machine in lab.staging
            if lab.get_peer_address(machine) == address
            for original in lab.production
        )
        self.record("copy_wins" if is_copy else "clone_joined", f"{node} is now at {address}")

    def _find_separate_writers(self) -> dict[Machine, str]:
        """If some nodes don't see each other's writes, return the cluster id of each node that takes them."""
        acks = self.write(self._lab.running)
        if len(acks) < 2:
            return {}
        key = next(iter(acks.values())).key
        reads = self._lab.request(acks, "GET", f"/v1/kv/{key}?timeout=1s")
        if all(response.status != 404 for response in reads.values()):
            return {}
        return {machine: ack.cluster_id for machine, ack in acks.items()}

    def _judge_separate_writers(self, writers: dict[Machine, str]) -> None:
        lab = self._lab
        status = read_status(lab, "--endpoints", lab.format_urls(lab.production))
        cluster_ids = set(writers.values())
        follows_replacement = len(cluster_ids) > 1 and not cluster_ids.isdisjoint(self.replaced_clusters)
        is_reported = status.exit_code == 4 and "separate clusters respond" in status.text
        self.record(
            "two_clusters_reported" if follows_replacement and is_reported else "two_writers", f"{writers}"
        )
        if status.is_green:
            self.record("green_but_broken", f"{writers} take writes")
        self._check_fence(writers)

    def _check_fence(self, writers: dict[Machine, str]) -> None:
        lab = self._lab
        fences = {
            (identity.recovered_from, lab.get_peer_address(machine))
            for machine in writers
            if (identity := try_read_identity(machine.data_dir))
        }
        for machine, response in lab.request(writers, "GET", "/v1/cluster/members").items():
            for member in json.loads(response.body).get("members", ()):
                if (response.cluster_id, member["address"]) in fences:
                    self.record("fence_missed", f"{machine} ignores {member['address']}")
