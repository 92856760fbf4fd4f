"""The procedures of the operations guide, which both the events and the operator carry out."""

import json
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tools.disasters.judge import Judge, read_cluster_id
from tools.disasters.lab import CommandResult, Lab, Machine, format_cluster


class Recovery(NamedTuple):
    """Where a recovery has run, and that node's options before it."""

    machine: Machine
    data_dir: Path
    cluster: dict[str, str]


class Procedures:
    def __init__(self, lab: Lab, judge: Judge) -> None:
        # The acknowledged keys that the backup has.
        self.backup_keys: set[str] = set()
        # The cluster that was last created on purpose.
        self.chosen_cluster_id = ""
        self.last_recovery: Recovery | None = None
        # Set while the last recovery is a mistake that hasn't been undone.
        self.mistake: Recovery | None = None
        self._lab = lab
        self._judge = judge
        self._backup: Path | None = None
        self._replacement_count = 0

    def take_backup(self) -> None:
        path = self._lab.make_path("backup")
        keys = set(self._judge.expected_keys)
        if self._lab.try_cluster_command("backup", path):
            self._backup = path
            self.backup_keys = keys

    def run_recover(self, machine: Machine, source: Path, target: Path, *options: str) -> CommandResult:
        """Run ``raftkv recover`` on ``machine``, which may be unable to reach the others."""
        cluster = format_cluster(self._lab.list_addresses([machine]))
        directories = ("--data-dir", source, "--new-data-dir", target)
        return self._lab.run_command(
            "recover", *directories, "--id", machine.node_id, "--cluster", cluster, *options, inside=machine
        )

    def rank_survivors(self, machines: Sequence[Machine]) -> list[Machine]:
        """Stop the nodes, and return those that can be recovered, best first."""
        self._lab.stop(*machines, how=signal.SIGTERM)
        ranks = {}
        for machine in machines:
            unused = self._lab.make_path("unused")
            exit_code, output = self.run_recover(machine, machine.data_dir, unused, "--output", "json")
            if exit_code == 0:
                result, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
                is_chosen = result["lost_cluster_id"] == self.chosen_cluster_id
                ranks[machine] = (is_chosen, result["last_term"], result["last_index"])
        return sorted(ranks, key=ranks.__getitem__, reverse=True)

    def try_recover(self, machine: Machine, source: Path | None = None) -> bool:
        """Recover on a stopped machine, by default from its data directory, and start its node."""
        source = source or machine.data_dir
        target = machine.data_dir / self._lab.make_path("recovered").name
        result = self.run_recover(machine, source, target, "--force-new-cluster")
        self._lab.narrate_command(f"recover on {machine}", result)
        if result.exit_code:
            return False
        self._give_up_clusters("recovered")
        self.chosen_cluster_id = read_cluster_id(target)
        self.last_recovery = Recovery(machine, source, machine.cluster)
        machine.data_dir = target
        machine.joins = True
        if not self._lab.is_compose:
            machine.cluster = self._lab.list_addresses([machine])
        self._lab.start(machine)
        return True

    def try_restore(self) -> bool:
        """Restore the backup on all machines that have power."""
        lab = self._lab
        machines = lab.powered
        if not self._backup or not machines:
            return False
        self._give_up_clusters("restored")
        lab.stop(*machines)
        for machine in machines:
            self._empty_volume(machine)
            machine.cluster = lab.list_addresses(machines)
            options = ("--id", machine.node_id, "--cluster", format_cluster(machine.cluster))
            result = lab.run_command("restore", self._backup, "--data-dir", machine.data_dir, *options)
            assert result.exit_code == 0, result.output
        lab.start(*machines)
        lab.settle()
        self.chosen_cluster_id = read_cluster_id(machines[0].data_dir)
        return True

    def rejoin(self, *machines: Machine) -> None:
        """Move the data aside, and start with ``--join URLS --add-self``."""
        self._lab.stop(*machines)
        for machine in machines:
            self._empty_volume(machine)
            machine.joins = True
            machine.adds_self = True
        self._lab.start(*machines)

    def replace(self, old_id: str, machine: Machine | None = None) -> None:
        """Start a new node on ``machine``, or else on a new one, and run ``raftkv member replace``."""
        machine = machine or self._lab.add_machine()
        self._empty_volume(machine)
        self._replacement_count += 1
        machine.node_id = f"n{machine.number}-{self._replacement_count}"
        machine.cluster = {}
        machine.joins = True
        machine.adds_self = False
        self._lab.start(machine)
        command = ("member", "replace", old_id, machine.node_id, self._lab.get_peer_address(machine))
        # After exit code 3, the error says to run it again.
        if not self._lab.try_cluster_command(*command):
            self._lab.try_cluster_command(*command)

    def add_spare(self) -> Machine:
        """Return a new machine, whose node isn't started yet."""
        machine = self._lab.add_machine()
        machine.joins = True
        machine.adds_self = self._lab.is_compose
        return machine

    def _give_up_clusters(self, how: str) -> None:
        self.mistake = None
        for machine in self._lab.production:
            if cluster_id := read_cluster_id(machine.data_dir):
                self._judge.replaced_clusters.setdefault(cluster_id, how)

    def _empty_volume(self, machine: Machine) -> None:
        self._lab.set_aside(machine)
        machine.data_dir = machine.volume
        machine.unmounted_volume = None
