"""The disasters and operators' mishaps."""

import json
import random
import signal
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tools.disasters.judge import Judge, read_cluster_id, read_keys_on_disk
from tools.disasters.lab import CLIENT_PORT, Lab, Machine
from tools.disasters.procedures import Procedures

WEIGHTS = {
    "kill": 5,
    "restart": 4,
    "power_off": 3,
    "power_on": 3,
    "partition": 4,
    "wipe": 8,
    "unmount": 3,
    "roll_back": 6,
    "copy": 2,
    "swap": 2,
    "corrupt": 6,
    "add": 2,
    "remove": 2,
    "replace": 3,
    "move": 4,
    "recover": 6,
    "recover_again": 2,
    "recover_two": 2,
    "recover_by_mistake": 2,
    "restore": 3,
    "rehearse": 3,
    "clone": 1,
}
"""How often each method of ``Events`` is chosen."""

_MEMBERS_PATH = "/v1/cluster/members"


class Events:
    """Each public method is an event, and returns a description of what it did."""

    def __init__(self, lab: Lab, judge: Judge, procedures: Procedures, rng: random.Random) -> None:
        self._lab = lab
        self._judge = judge
        self._procedures = procedures
        self._rng = rng

    def _choose_machines(self, at_most: int = 9) -> list[Machine]:
        """Choose one machine in half of the cases, and otherwise any number but all."""
        machines = self._lab.powered
        limit = max(1, min(at_most, len(machines) - 1))
        return self._rng.sample(machines, self._rng.choice([1, self._rng.randint(min(2, limit), limit)]))

    def _stop_somehow(self, machines: Sequence[Machine]) -> None:
        self._lab.stop(*machines, how=self._rng.choice([signal.SIGKILL, signal.SIGTERM]))

    # -- processes and the network -------------------------------------------------------------------------

    def kill(self) -> str:
        machines = self._choose_machines()
        self._lab.stop(*machines)
        return f"{machines}"

    def restart(self) -> str:
        machines = self._rng.choice([self._choose_machines(), self._lab.powered])
        self._stop_somehow(machines)
        self._lab.start(*machines)
        return f"{machines}"

    def power_off(self) -> str:
        machines = self._choose_machines() if len(self._lab.powered) > 1 else []
        self._cut_power(machines)
        return f"{machines}"

    def _cut_power(self, machines: Sequence[Machine]) -> None:
        self._lab.stop(*machines)
        for machine in machines:
            machine.is_off = True

    def power_on(self) -> str:
        machines = [machine for machine in self._lab.production if machine.is_off]
        for machine in machines:
            machine.is_off = False
        self._lab.start(*machines)
        return f"{machines}"

    def partition(self) -> str:
        side = self._choose_machines(at_most=2)
        self._lab.partition(side)
        return f"{side}"

    def move(self) -> str:
        """Change addresses as members.md says: one node by itself, or all with a new ``--cluster``."""
        lab = self._lab
        lab.heal()
        machines = self._rng.choice([self._choose_machines(1), self._choose_machines(1), lab.powered])
        lab.stop(*machines, how=signal.SIGTERM)
        for machine in machines:
            lab.vacated_ips.append(machine.ip)
            lab.assign_ip(machine)
        moved = lab.list_addresses(machines)
        for machine in machines:
            machine.cluster = {node: moved.get(node, address) for node, address in machine.cluster.items()}
        lab.start(*machines)
        return f"{machines}"

    # -- volumes -------------------------------------------------------------------------------------------

    def wipe(self) -> str:
        machines = self._choose_machines()
        self._lab.stop(*machines)
        for machine in machines:
            self._lab.set_aside(machine)
        self._lab.start(*machines)
        return f"{machines}"

    def unmount(self) -> str:
        machines = [machine for machine in self._choose_machines() if not machine.unmounted_volume]
        self._lab.stop(*machines)
        for machine in machines:
            machine.unmounted_volume = self._lab.set_aside(machine)
        self._lab.start(*machines)
        return f"{machines}"

    def roll_back(self) -> str:
        """Put back older images of the volumes, all from the same moment if they reach that far."""
        machines = [machine for machine in self._choose_machines() if machine.images]
        self._lab.stop(*machines)
        age = self._rng.randint(1, 3)
        for machine in machines:
            keys = read_keys_on_disk(machine.data_dir)
            self._lab.put_in_place(machine, machine.images[-min(age, len(machine.images))])
            self._judge.rolled_back_keys |= keys - read_keys_on_disk(machine.data_dir)
        self._lab.start(*machines)
        return f"{machines} by {age} events"

    def copy(self) -> str:
        if len(self._lab.powered) < 2:
            return "nothing"
        source, target = self._rng.sample(self._lab.powered, 2)
        self._lab.put_in_place(target, self._lab.take_image(source))
        self._lab.start(target)
        return f"{source} to {target}"

    def swap(self) -> str:
        if len(self._lab.powered) < 2:
            return "nothing"
        pair = self._rng.sample(self._lab.powered, 2)
        self._lab.swap_volumes(*pair)
        return f"{pair}"

    def corrupt(self) -> str:
        """Flip one bit of the WAL or of a snapshot, while the node is down."""
        machines = self._choose_machines()
        pattern = self._rng.choice(["wal-*.log", "wal-*.log", "*.snap"])
        self._stop_somehow(machines)
        descriptions = []
        for machine in machines:
            if paths := sorted(machine.data_dir.glob(pattern)) or sorted(machine.data_dir.glob("wal-*.log")):
                data = bytearray(paths[-1].read_bytes())
                length = len(data.rstrip(b"\0"))
                offset = int(self._rng.random() * length)
                data[offset] ^= 0x10
                paths[-1].write_bytes(data)
                descriptions.append(f"{machine} {paths[-1].name} at {offset} of {length}")
        self._lab.start(*machines)
        return ", ".join(descriptions)

    # -- interrupted membership changes --------------------------------------------------------------------

    def add(self) -> str:
        new = self._procedures.add_spare()
        body = {"id": new.node_id, "address": self._lab.get_peer_address(new)}
        return self._interrupt_change("POST", _MEMBERS_PATH, body, new)

    def remove(self) -> str:
        return self._interrupt_change("DELETE", f"{_MEMBERS_PATH}/{self._choose_machines()[0]}", None, None)

    def replace(self) -> str:
        old = self._choose_machines()[0]
        new = self._procedures.add_spare()
        new.adds_self = False
        body = {"id": new.node_id, "address": self._lab.get_peer_address(new), "replaces": old.node_id}
        return self._interrupt_change("POST", _MEMBERS_PATH, body, new)

    def _interrupt_change(self, method: str, path: str, body: Any, new: Machine | None) -> str:
        """Request a membership change, and kill a node while it is under way."""
        lab = self._lab
        victim_kind = self._rng.choice(["leader", "leader", "other", "new"])
        leaders = [machine for machine, report in lab.fetch_reports().items() if report["role"] == "leader"]
        if not leaders:
            return "no leader"
        leader = leaders[0]
        victim = {"leader": leader, "other": self._rng.choice(lab.running), "new": new or leader}[victim_kind]
        if new and self._rng.random() < 0.8:
            lab.start(new)
            lab.sleep(0.5)
        with closing(HTTPConnection(leader.ip, CLIENT_PORT, timeout=2)) as connection:
            with suppress(OSError):
                connection.request(method, path, body and json.dumps(body))
            time.sleep(self._rng.choice([0.002, 0.01, 0.05, 0.2, 0.6]))
            lab.stop(victim)
        if self._rng.random() < 0.5:
            lab.start(victim)
        return f"{method} {path} {body or ''}, killing {victim}"

    # -- recoveries and restores ---------------------------------------------------------------------------

    def recover(self) -> str:
        """A site loses power. The other site recovers, and may add new members."""
        survivors = self._lose_all_but(max(1, (len(self._lab.powered) - 1) // 2))
        if not survivors or not self._try_recover_on_purpose(survivors[0]):
            return "no survivor"
        spares = [self._procedures.add_spare() for _ in range(self._rng.choice([0, 0, 2]))]
        self._procedures.rejoin(*survivors[1:], *spares)
        self._lab.settle()
        return f"on {survivors[0]}, joined by {survivors[1:] + spares}"

    def recover_again(self) -> str:
        """Repeat the last recovery, from the same directory or from the recovered one."""
        if not self._procedures.last_recovery:
            self.recover()
        recovery = self._procedures.last_recovery
        if recovery is None or recovery.machine.is_off:
            return "nothing"
        machine = recovery.machine
        self._judge.write([machine])
        self._lab.stop(machine, how=signal.SIGTERM)
        source = self._rng.choice([recovery.data_dir, machine.data_dir])
        return f"on {machine} from {source}: {self._try_recover_on_purpose(machine, source)}"

    def recover_two(self) -> str:
        survivors = self._lose_all_but(2)
        if len(survivors) < 2:
            return "too few survivors"
        return f"on {[machine for machine in reversed(survivors) if self._try_recover_on_purpose(machine)]}"

    def recover_by_mistake(self) -> str:
        """One node is cut off, and its operator believes that the others are gone."""
        judge = self._judge
        procedures = self._procedures
        (machine,) = self._choose_machines(1)
        self._lab.partition([machine])
        self._lab.stop(machine, how=signal.SIGTERM)
        replaced_before = dict(judge.replaced_clusters)
        chosen_before = procedures.chosen_cluster_id
        old_cluster_id = read_cluster_id(machine.data_dir)
        if not procedures.try_recover(machine):
            return "nothing"
        judge.misjudged_clusters.add(old_cluster_id)
        # The old cluster's writes still count, and the new one's don't.
        judge.replaced_clusters = replaced_before | {procedures.chosen_cluster_id: "mistaken"}
        procedures.mistake = procedures.last_recovery
        procedures.chosen_cluster_id = chosen_before
        self._lab.sleep(1)
        self._lab.heal()
        return f"on {machine}"

    def restore(self) -> str:
        if self._rng.random() < 0.4 and len(self._lab.powered) > 1:
            self.power_off()
        if self._procedures.try_restore():
            self._judge.expected_keys &= self._procedures.backup_keys
        return f"on {self._lab.powered}"

    def _lose_all_but(self, count: int) -> list[Machine]:
        """Cut the power of all but ``count`` machines, and return the survivors, best first."""
        machines = self._rng.sample(self._lab.powered, len(self._lab.powered))
        self._cut_power(machines[count:])
        return self._procedures.rank_survivors(machines[:count])

    def _try_recover_on_purpose(self, machine: Machine, source: Path | None = None) -> bool:
        if not self._procedures.try_recover(machine, source):
            return False
        self._judge.expected_keys &= read_keys_on_disk(
            machine.find_data_dir_in(self._lab.take_image(machine))
        )
        return True

    # -- test machines -------------------------------------------------------------------------------------

    def rehearse(self) -> str:
        """Recover from a copy of a directory, on a test machine. It may have a member's former address."""
        lab = self._lab
        (source,) = self._choose_machines(1)
        ip = lab.vacated_ips.pop() if lab.vacated_ips and self._rng.random() < 0.7 else ""
        machine = lab.add_machine(is_production=False, ip=ip)
        machine.node_id = self._rng.choice([source.node_id, "test"])
        machine.cluster = lab.list_addresses([machine])
        copy = source.find_data_dir_in(lab.take_image(source))
        result = self._procedures.run_recover(machine, copy, machine.data_dir, "--force-new-cluster")
        lab.narrate_command(f"recover on {machine} (staging)", result)
        if result.exit_code == 0:
            lab.start(machine)
        return f"from {source}, as {machine} at {machine.ip}" + (", a former address" if ip else "")

    def clone(self) -> str:
        """Start copies of all volumes at new addresses, with these addresses in ``--cluster``."""
        lab = self._lab
        clones = []
        for source in lab.powered:
            machine = lab.add_machine(is_production=False)
            machine.node_id = source.node_id
            lab.put_in_place(machine, lab.take_image(source))
            machine.data_dir = source.find_data_dir_in(machine.volume)
            clones.append(machine)
        for machine in clones:
            machine.cluster = lab.list_addresses(clones)
            lab.start(machine)
            lab.sleep(self._rng.choice([0, 0.7]))
        return f"{clones}"
