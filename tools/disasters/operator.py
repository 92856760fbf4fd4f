"""An operator who reads ``raftkv status`` and the last error of each node that exits, and does what they say.

They also know what a human would: how many voters they want, whether a volume still exists, whether a machine
can be switched on, and whether a recovery was a mistake.
"""

import re
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from tools.disasters.judge import Judge, read_cluster_id, read_status
from tools.disasters.lab import Lab, Machine
from tools.disasters.procedures import Procedures

_MAX_STEPS = 14
# The pause before the operator reads the status again, and only then takes a step that can't be undone.
_SECOND_LOOK_S = 3.7
# How long the operator waits if there is nothing to do, such as for ``--add-self``.
_PATIENCE_S = 20.0

_NODE_LIST = r"([\w-]+(?:, [\w-]+)*)"


class Step(NamedTuple):
    title: str
    take: Callable[[], object]
    # Whether it sets data aside or removes a member.
    is_final: bool = False
    # Whether its advice says that writes may be lost.
    has_warning: bool = False


class Operator:
    """Takes the first step that the texts offer and that is possible."""

    def __init__(self, lab: Lab, judge: Judge, procedures: Procedures, size: int) -> None:
        self.steps: list[str] = []
        self._lab = lab
        self._judge = judge
        self._procedures = procedures
        self._size = size

    def try_repair(self) -> bool:
        """Follow the advice, and return whether the cluster has become whole."""
        lab = self._lab
        judge = self._judge
        judge.look_at_disks()
        step_limit = len(self.steps) + _MAX_STEPS
        idle_since_s = time.monotonic()
        considered_step = ""
        last_text = ""
        while len(self.steps) < step_limit:
            lab.settle()
            status = read_status(lab, "--endpoints", lab.format_urls(lab.production))
            if status.text != last_text:
                last_text = status.text
                lab.narrate(f"status -> {status.exit_code}\n{status.table}\n{status.text}")
            judge.check_state(status)
            if judge.has_copy_joined:
                return False
            if status.is_green and (members := self._find_whole_cluster()):
                judge.check_end(members)
                return True
            step = self._grow(status.text) if status.is_green else self._choose_step(status.text)
            if step is None:
                if time.monotonic() - idle_since_s > _PATIENCE_S:
                    judge.record("dead_end", status.text)
                    return False
            elif step.is_final and considered_step != step.title:
                considered_step = step.title
                lab.sleep(_SECOND_LOOK_S)
            else:
                self._take(step)
                idle_since_s = time.monotonic()
                considered_step = ""
        judge.record("too_many_steps", "; ".join(self.steps[-4:]))
        return False

    def _take(self, step: Step) -> None:
        self._lab.narrate(f"STEP {step.title}")
        self.steps.append(step.title)
        self._judge.was_operator_warned |= step.has_warning
        step.take()

    def _find_whole_cluster(self) -> list[Machine]:
        """Return the voters if they all run and are enough, and otherwise []."""
        leader = self._lab.fetch_leader_report()
        voters = leader.get("voters", ())
        members = [machine for machine in self._lab.running if machine.node_id in voters]
        return members if len(members) == len(voters) >= self._size and not leader["outgoing"] else []

    def _grow(self, text: str) -> Step | None:
        """Add voters. A cluster that tolerates a failure has no reason to advise that."""
        lab = self._lab
        leader = lab.fetch_leader_report()
        if not leader or leader["learners"] or leader["outgoing"]:
            return None
        if waiting := self._find_named("NODES waits to create another cluster", text):
            return Step(
                f"restart {waiting} with --join --add-self", partial(self._procedures.rejoin, *waiting)
            )
        if "no node to spare" in text and "--join URL --add-self" not in text:
            return None
        outsiders = [machine for machine in lab.powered if machine.node_id not in leader["members"]]
        is_joining = any(
            machine.pid and machine.adds_self and not machine.last_error for machine in outsiders
        )
        if is_joining and not lab.is_partitioned:
            return None

        def grow() -> None:
            missing_count = self._size - len(leader["voters"])
            lab.heal()
            spares = [self._procedures.add_spare() for _ in range(missing_count - len(outsiders))]
            self._procedures.rejoin(*outsiders[:missing_count], *spares)

        return Step("add voters", grow)

    def _find_named(self, pattern: str, text: str) -> list[Machine]:
        """Return the machines with power that ``text`` lists in place of the word NODES in ``pattern``."""
        matches = re.finditer(pattern.replace("NODES", _NODE_LIST), text)
        names = {name for match in matches for name in match[1].split(", ")}
        return [machine for machine in self._lab.powered if machine.node_id in names]

    def _choose_step(self, text: str) -> Step | None:
        rules = (
            self._on_two_clusters,
            self._on_absent,
            self._on_lost_majority,
            self._on_outdated,
            self._on_gone,
            self._on_other_cluster,
        )
        return next(filter(None, (rule(text) for rule in rules)), None)

    def _make_rejoin_step(self, machines: Sequence[Machine], *, has_warning: bool) -> Step:
        rejoin = partial(self._procedures.rejoin, *machines)
        return Step(f"set aside and rejoin {machines}", rejoin, is_final=True, has_warning=has_warning)

    def _make_replacement_step(self, machine: Machine, *, has_warning: bool) -> Step:
        replace = partial(self._procedures.replace, machine.node_id, machine)
        return Step(f"replace {machine}", replace, is_final=True, has_warning=has_warning)

    def _make_recovery_step(self, survivors: Sequence[Machine] = ()) -> Step:
        """Without ``survivors``, the step chooses the best one, and restores the backup if there is none."""
        title = f"recover on {survivors[0]}" if survivors else "recover from the best survivor, or restore"
        return Step(title, partial(self._recover, survivors), is_final=True, has_warning=True)

    # -- rules, in the order in which they are tried -------------------------------------------------------

    def _on_two_clusters(self, text: str) -> Step | None:
        if "separate clusters respond" not in text and "has replaced this cluster" not in text:
            return None
        procedures = self._procedures
        replaced = self._judge.replaced_clusters
        reports = self._lab.fetch_reports().values()
        is_wrongly_fenced = any(
            each["role"] == "fenced" and each["cluster_id"] not in replaced for each in reports
        )
        can_undo = "if the recovery was a mistake" in text and (procedures.mistake or is_wrongly_fenced)
        if can_undo or (procedures.mistake and "If that was a rehearsal" in text):
            return Step("undo the recovery", self._undo_recovery)
        machines = self._find_named("Stop NODES, and move", text)
        if "choose one cluster" in text:
            clusters = dict(re.findall(r"([0-9a-f]{16}) \(([^)]*)\)", text))
            largest = max(clusters, key=lambda each: (each not in replaced, len(clusters[each])))
            del clusters[
                procedures.chosen_cluster_id if procedures.chosen_cluster_id in clusters else largest
            ]
            machines = self._find_named("NODES", ", ".join(clusters.values()))
        return self._make_rejoin_step(machines, has_warning=True)

    def _on_absent(self, text: str) -> Step | None:
        """Start, reconnect or remount what the status names, and follow the errors of nodes that exit."""
        lab = self._lab
        absent = self._find_named(r"(?:[Ss]tart or reconnect (?:\d of )?|No report from )NODES", text)
        if re.search("Start the cluster|Start a member|All initial members must run|start any members", text):
            absent = lab.powered
        if lab.is_partitioned and (absent or "Broken links" in text or "reconnect" in text):
            return Step("repair the network", lab.heal)
        if stopped := [machine for machine in absent if not machine.pid and not machine.last_error]:
            return Step(f"start {stopped}", partial(lab.start, *stopped))
        empty = self._find_named("(?:form a quorum: |without a vote: )NODES", text)
        empty += self._find_named("NODES runs with an empty", text)
        named = [machine for machine in lab.powered if machine in absent or machine in empty]
        if unmounted := [machine for machine in named if machine.unmounted_volume]:
            return Step(f"mount the volumes of {unmounted}", partial(self._remount, unmounted))
        steps = (self._on_exit(machine, text) for machine in named if machine.last_error)
        return next(filter(None, steps), None)

    def _on_exit(self, machine: Machine, status_text: str) -> Step | None:
        error = machine.last_error
        if "give each node its own --data-dir" in error:
            for other in self._find_named("belongs to node 'NODES'", error):
                if "belongs to node" in other.last_error or not read_cluster_id(other.data_dir):
                    swap = partial(self._lab.swap_volumes, machine, other)
                    return Step(f"swap the volumes of {machine} and {other}", swap)
            return Step(f"give {machine} an empty directory", partial(self._restart_empty, machine))
        if "To keep those writes" in error:
            return self._make_recovery_step([machine])
        if "add --join" in error or "To let it join" in error:
            return Step(f"start {machine} with --join --add-self", partial(self._procedures.rejoin, machine))
        if "was removed from" in error:
            return self._make_rejoin_step([machine], has_warning=False)
        if re.search("[Rr]eplace (the|this) (member|node)", error):
            # The command needs a leader. Without one, the operator keeps the directory.
            has_leader = status_text.startswith("Leader")
            return self._make_replacement_step(machine, has_warning=False) if has_leader else None
        self._judge.record("exit_without_step", error)
        return None

    def _on_lost_majority(self, text: str) -> Step | None:
        if survivors := self._find_named("run raftkv recover on NODES", text):
            return self._make_recovery_step(survivors)
        if "Otherwise, restore a backup." in text:
            return Step("restore the backup", self._procedures.try_restore, is_final=True, has_warning=True)
        return None

    def _on_outdated(self, text: str) -> Step | None:
        reports = self._lab.fetch_reports()
        for machine in self._find_named(r"Stop NODES\. Replace the member", text):
            is_empty = not reports.get(machine, {}).get("last_index")
            if machine.adds_self and is_empty and not machine.last_error:
                # "An empty node with --add-self replaces the member automatically."
                continue
            if text.startswith("Leader") or "to drop those writes" in text:
                return self._make_replacement_step(
                    machine, has_warning=f"only {machine} has the writes" in text
                )
        return None

    def _on_gone(self, text: str) -> Step | None:
        """Give up the members that couldn't be started."""
        lab = self._lab
        working = {machine.node_id for machine in lab.running if not machine.last_error}
        for command, node in re.findall(r"If it won't return, .*?raftkv member (replace|remove) (\S+)", text):
            if node in working:
                continue
            if command == "replace":
                return Step(f"replace {node}", partial(self._procedures.replace, node), is_final=True)
            remove = partial(lab.try_cluster_command, "member", "remove", node)
            return Step(f"remove {node}", remove, is_final=True)
        return self._make_recovery_step() if "Only if their data is permanently lost" in text else None

    def _on_other_cluster(self, text: str) -> Step | None:
        """Look at the nodes that dial production, and stop them if they run on test machines."""
        lab = self._lab
        running = [machine for machine in lab.staging if machine.pid]
        if "with its nodes in --endpoints" not in text or not running:
            return None
        status = read_status(lab, "--endpoints", lab.format_urls(lab.machines))
        return Step("stop the test machines", partial(lab.stop, *running)) if status.exit_code == 4 else None

    # -- steps ---------------------------------------------------------------------------------------------

    def _undo_recovery(self) -> None:
        lab = self._lab
        lab.stop(*lab.staging, *lab.powered)
        if mistake := self._procedures.mistake:
            mistake.machine.data_dir = mistake.data_dir
            mistake.machine.cluster = mistake.cluster
            self._procedures.mistake = None
            self._judge.misjudged_clusters.discard(read_cluster_id(mistake.data_dir))
        for machine in lab.powered:
            if self._judge.replaced_clusters.get(read_cluster_id(machine.data_dir)) == "mistaken":
                lab.set_aside(machine)
        lab.start(*lab.powered)

    def _remount(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            assert machine.unmounted_volume is not None
            self._lab.put_in_place(machine, machine.unmounted_volume)
            machine.unmounted_volume = None
        self._lab.start(*machines)

    def _restart_empty(self, machine: Machine) -> None:
        self._lab.set_aside(machine)
        self._lab.start(machine)

    def _recover(self, survivors: Sequence[Machine]) -> None:
        lab = self._lab
        lab.stop(*lab.powered, how=signal.SIGTERM)
        survivors = survivors or self._procedures.rank_survivors(lab.powered)
        if survivors and self._procedures.try_recover(survivors[0]):
            self._procedures.rejoin(*(machine for machine in lab.powered if machine is not survivors[0]))
        else:
            self._procedures.try_restore()
