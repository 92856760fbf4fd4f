"""Tests that race every pair of a job's transitions in every state, on a bare state machine."""

from collections.abc import Sequence
from itertools import product

import pytest

from raftkv.features.queues.keys import JobKey, QueueKeyLayout, encode_own_id, encode_priority_position
from raftkv.features.queues.transitions import DeliveryReceipt, JobTransitions, PlacedJob
from raftkv.features.queues.view import QueueView, StoredJob
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, Delete, Txn
from raftkv.state_machine.store.row import unpack_item
from tests.support.state_machine.harness import StateMachineHarness
from tools.harness.encoded import encode_grant

KEYS = QueueKeyLayout(b"q")
TRANSITIONS = JobTransitions(KEYS)
ID = b"a"
NOW_US = 1_800_000_000 * 10**6
PRIORITY = 5

RUNNING = ("add", "claim")
SUPERSEDED = (*RUNNING, "set_successor", "supersede")
STATES = {
    "none": (),
    "waiting": ("add",),
    "running": RUNNING,
    "crashed": (*RUNNING, "expire"),
    "retrying": (*RUNNING, "retry"),
    "running again": (*RUNNING, "retry", "move", "claim"),
    "running with a successor": (*RUNNING, "set_successor"),
    "superseded": SUPERSEDED,
    "superseded and claimed": (*SUPERSEDED, "claim"),
    "dead": (*RUNNING, "dead_letter"),
    "dead and running": (*RUNNING, "dead_letter", *RUNNING),
}


class OneJobStore:
    """A store in which the transitions in ``path`` have been made."""

    def __init__(self, path: Sequence[str]) -> None:
        self._harness = StateMachineHarness()
        self._lease = self._harness.execute(encode_grant(60_000)).lease
        self.view = QueueView(self._harness.machine.store, KEYS, NOW_US)
        for step, name in enumerate(path):
            assert self.commit(self.plan(step)[name]), name

    def commit(self, txn: Txn) -> bool:
        return bool(self._harness.execute(encode(txn)).succeeded)

    def dump(self) -> dict[bytes, bytes]:
        rows = self._harness.machine.store.iter_rows(KEYS.prefix, KEYS.end)
        return {key: unpack_item(row).value for key, row in rows}

    def plan(self, step: int) -> dict[str, Txn]:
        """Return the transitions that a node may propose now. Positions and payloads depend on ``step``."""
        job = self.view.get_job_by_id(ID)
        id_entry = self.view.get_id_entry(ID)
        due = encode_priority_position(PRIORITY, 10 * (step + 1))
        new_job = PlacedJob(JobKey(due, ID), b"%d" % step, PRIORITY)
        plans = {
            "cancel": TRANSITIONS.cancel(ID, job, id_entry),
            "claim": TRANSITIONS.claim_next(self.view).for_lease(self._lease),
        }
        if (dead := self.view.get_stored_dead_letter(ID)) is not None:
            plans["delete_dead_letters"] = TRANSITIONS.delete_dead_letters([dead])
            if job is None:
                plans["requeue_dead_letters"] = TRANSITIONS.requeue_dead_letters([dead], [NOW_US - step])
            renamed = dead._replace(id=encode_own_id(ID, dead.item.mod_revision))
            plans["rename_dead_letter"] = TRANSITIONS.rename_dead_letter(renamed, b"{}")
        if job is None or job.claim is None:
            plans["replace"] = TRANSITIONS.replace(job, id_entry, new_job)
        else:
            plans |= plan_for_running_job(job, new_job, later=NOW_US + step)
        if job is None:
            return plans | {"add": TRANSITIONS.add(new_job)}
        if job.claim is None:
            plans |= {"move": TRANSITIONS.move(job, due), "clear": TRANSITIONS.clear(job)}
        if job.superseded_by is not None:
            plans["start_successor"] = TRANSITIONS.start_successor(job, job.superseded_by)
        return plans


def plan_for_running_job(job: StoredJob, new_job: PlacedJob, later: int) -> dict[str, Txn]:
    receipt = DeliveryReceipt(bytes(job.parsed_key), job.fencing_token)
    plans = {
        "expire": Txn([], [Delete(job.key + CLAIM_SUFFIX)], []),
        "set_successor": TRANSITIONS.set_successor(job, new_job),
    }
    if job.superseded_by is None:
        plans["ack_or_supersede"] = TRANSITIONS.ack_or_supersede(receipt)
    if job.successor is not None:
        return plans | {"supersede": TRANSITIONS.supersede(job)}
    return plans | {
        "ack": TRANSITIONS.ack(receipt),
        "retry": TRANSITIONS.retry(job, later, b"{}").txn,
        "release": TRANSITIONS.release(job).txn,
        "dead_letter": TRANSITIONS.dead_letter(job, b"{}").txn,
    }


@pytest.mark.mostly_slow
@pytest.mark.parametrize("state", STATES)
def test_outdated_transition_fails_or_has_same_effect_as_fresh_one(state: str) -> None:
    path = STATES[state]
    step = len(path) + 1
    outdated_plans = OneJobStore(path).plan(step)
    for winner, loser in product(outdated_plans, repeat=2):
        raced = OneJobStore([*path, winner])
        if loser != "expire" and raced.commit(outdated_plans[loser]):
            assert loser in OneJobStore([*path, winner]).plan(step), f"{loser} succeeded after {winner}"
            assert raced.dump() == OneJobStore([*path, winner, loser]).dump(), f"{loser} after {winner}"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("state", STATES)
def test_no_transition_leaves_keys_of_a_removed_job(state: str) -> None:
    path = STATES[state]
    for name in OneJobStore(path).plan(len(path)):
        store = OneJobStore([*path, name])
        if store.view.get_job_by_id(ID) is not None or store.view.get_dead_letter(ID) is not None:
            store = OneJobStore([*path, name, "cancel"])
        for letter_id in store.view.list_dead_letter_ids(b"", limit=2):
            assert store.commit(TRANSITIONS.cancel(letter_id, None, None))
        assert store.dump() == {}, name


@pytest.mark.parametrize(("ending", "counts"), [("retry", (1, 0)), ("expire", (1, 1)), ("release", (0, 0))])
def test_moved_job_keeps_its_attempts_and_crashes(ending: str, counts: tuple[int, int]) -> None:
    job = OneJobStore([*RUNNING, ending, "move"]).view.get_job_by_id(ID)
    assert job is not None
    assert (job.attempts, job.consecutive_crashes) == counts


@pytest.mark.parametrize(
    ("name", "order"), [("ack", ["job", "claim", "id"]), ("cancel", ["claim", "job", "id"])]
)
def test_ack_and_cancel_delete_a_running_job_in_different_orders(name: str, order: list[str]) -> None:
    """``story.py`` has nothing else to go by, also in the history that earlier releases have written."""
    store = OneJobStore(RUNNING)
    job = store.view.get_job_by_id(ID)
    assert job is not None
    names = {job.key: "job", job.key + CLAIM_SUFFIX: "claim", KEYS.id_index_prefix + ID: "id"}
    deleted_keys = [operation.key for operation in store.plan(2)[name].then if isinstance(operation, Delete)]
    assert [names[key] for key in deleted_keys if key in names] == order
