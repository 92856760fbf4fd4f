"""Acknowledgements, which may also claim the worker's next jobs."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from raftkv.database.auth.permissions import Action
from raftkv.errors import (
    ConditionFailed,
    NoSuchLease,
    QuotaExceeded,
    RaftkvError,
    TooLarge,
    WorkBudgetExceeded,
)
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.keys import JobKey
from raftkv.features.queues.operations.claims import ClaimHandler
from raftkv.features.queues.operations.nacks import NackHandler, make_job_lost_error
from raftkv.features.queues.requests import (
    REPEAT_LABEL,
    SUCCESSOR_LABEL,
    ClientWritesResult,
    QueueRequestContext,
    TakeJobOptions,
    TakeResult,
    check_only_txn,
    extract_client_write_results,
    is_successful_txn,
    join_further_jobs,
)
from raftkv.features.queues.transitions import DeliveryReceipt, merge
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, Claim, Txn
from raftkv.state_machine.commands.results import TxnResult
from raftkv.state_machine.store.row import Item


class AckHandler:
    """Removes finished jobs."""

    def __init__(self, executor: QueueExecutor, nacks: NackHandler, claims: ClaimHandler) -> None:
        self._executor = executor
        self._nacks = nacks
        self._claims = claims

    async def ack(
        self,
        receipts: Sequence[DeliveryReceipt],
        writes: Txn,
        adds_bytes: int,
        request: QueueRequestContext,
        worker: TakeJobOptions | None = None,
        *,
        further_jobs: Txn | None = None,
    ) -> tuple[ClientWritesResult, TakeResult]:
        """Remove finished jobs, and atomically apply ``writes``, which add ``adds_bytes`` to the store.

        If ``worker`` is given, the same transaction claims up to as many jobs again, provided that one is
        available after at most a brief wait. Raises ``JobLost`` if any delivery has ended, or
        ``ConditionFailed`` if the conditions of ``writes``, or those of ``further_jobs``, don't hold.
        """
        if worker is None:
            self._executor.require_permissions(Action.WRITE)
        else:
            self._executor.authorize_worker(worker)
        if writes.then or writes.compares:
            self._executor.authorize(writes)
        try:
            if further_jobs is None:
                result, next_delivery = await self._commit_ack(receipts, writes, adds_bytes, request, worker)
            else:
                all_writes, adds_bytes = join_further_jobs(writes, adds_bytes, further_jobs)
                # This also counts a job with a successor as freed, although a second write deletes it.
                changes = merge([all_writes, *map(self._executor.transitions.ack, receipts)])
                await self._executor.require_room_for_jobs(adds_bytes, request, ack=changes)
                with self._executor.node_state.admission.reserve_bytes(adds_bytes):
                    result, next_delivery = await self._commit_ack(
                        receipts, all_writes, adds_bytes, request, worker
                    )
        except QuotaExceeded:
            # A job that is gone frees nothing, and more space wouldn't help its worker.
            await self._executor.catch_up(request)
            self._require_claims_held(receipts)
            raise
        return extract_client_write_results(result, writes), next_delivery

    async def _commit_ack(
        self,
        receipts: Sequence[DeliveryReceipt],
        writes: Txn,
        adds_bytes: int,
        request: QueueRequestContext,
        worker: TakeJobOptions | None,
    ) -> tuple[TxnResult, TakeResult]:
        transitions = self._executor.transitions
        sees_successor = any(map(self._has_changed_claim, receipts))
        end_delivery = transitions.ack_or_supersede if sees_successor else transitions.ack
        ack_txn = _make_ack_txn(merge([end_delivery(receipt) for receipt in receipts]), writes)
        # A successor can only be claimed after a further write has started it.
        max_next_jobs = 0 if sees_successor else len(receipts)
        result = await self._commit_and_claim_next_jobs(ack_txn, worker, max_next_jobs, request, adds_bytes)
        next_delivery = TakeResult()
        if sees_successor or not result.succeeded:
            if not result.succeeded:
                _raise_if_ack_conditions_failed(result)
                result = await self._repeat_ack(receipts, writes, adds_bytes, request)
            for receipt in receipts:
                await self._nacks.try_start_successor(JobKey.parse(receipt.key_suffix).id, request)
        elif worker is not None:
            # The acknowledgement has succeeded, even if delivering the next job fails.
            with suppress(RaftkvError):
                next_delivery = await self._claims.deliver_or_dead_letter(
                    result, worker, request, len(receipts)
                )
        return result, next_delivery

    def _has_changed_claim(self, receipt: DeliveryReceipt) -> bool:
        """Return whether this node knows that the delivery's job has got a successor."""
        claim = self._get_claim(receipt)
        return claim is not None and claim.create_revision == receipt.fencing_token != claim.mod_revision

    def _get_claim(self, receipt: DeliveryReceipt) -> Item | None:
        key = self._executor.keys.jobs_prefix + receipt.key_suffix + CLAIM_SUFFIX
        return self._executor.node_state.unguarded_store.get(key)

    async def _repeat_ack(
        self, receipts: Sequence[DeliveryReceipt], writes: Txn, adds_bytes: int, request: QueueRequestContext
    ) -> TxnResult:
        """Repeat an ``ack`` that has found a changed claim. Keep the keys of jobs that have a successor."""
        request = request.with_derived_idempotency_key(SUCCESSOR_LABEL)
        if not self._executor.has_stored_result(request):
            self._require_claims_held(receipts)
        endings = merge([self._executor.transitions.ack_or_supersede(receipt) for receipt in receipts])
        result = await self._executor.commit(_make_ack_txn(endings, writes), request, adds_bytes)
        if not result.succeeded:
            _raise_if_ack_conditions_failed(result)
            self._require_claims_held(receipts[:-1])
            raise make_job_lost_error(JobKey.parse(receipts[-1].key_suffix))
        return result

    def _require_claims_held(self, receipts: Sequence[DeliveryReceipt]) -> None:
        """Raise ``JobLost`` for the first delivery that has ended. This node must have applied the claims."""
        self._executor.node_state.sharding.require_local_range(
            self._executor.keys.prefix, self._executor.keys.end
        )
        for receipt in receipts:
            claim = self._get_claim(receipt)
            if claim is None or claim.create_revision != receipt.fencing_token:
                raise make_job_lost_error(JobKey.parse(receipt.key_suffix))

    async def _commit_and_claim_next_jobs(
        self,
        txn: Txn,
        worker: TakeJobOptions | None,
        max_jobs: int,
        request: QueueRequestContext,
        adds_bytes: int,
    ) -> TxnResult:
        """Commit ``txn``, and also claim the next jobs if there are any and the store's limits allow it."""
        if worker is None:
            return await self._executor.commit(txn, request, adds_bytes)
        claim = await self._claims.prepare_next_claim(worker, max_jobs, request) if max_jobs else None
        try:
            if claim is None:
                return await self._executor.commit(txn, request, adds_bytes)
            txn_with_claim = Txn(txn.compares, [*txn.then, claim], txn.otherwise)
            job_count = sum(isinstance(operation, Claim) for operation in claim.then)
            return await asyncio.shield(
                self._executor.wait_queue.start_claim(
                    self._executor.commit(txn_with_claim, request, adds_bytes), job_count
                )
            )
        except NoSuchLease, QuotaExceeded, WorkBudgetExceeded, TooLarge:
            # These errors may come from the claim alone.
            if self._executor.has_stored_result(request):
                # The idempotency key would only replay the error. Even if ``claim`` is None now, an earlier
                # attempt of this request may have included a claim.
                repeat = request.with_derived_idempotency_key(REPEAT_LABEL)
                return await self._executor.commit(txn, repeat, adds_bytes)
            if claim is None:
                raise
        # Try again without the claim.
        return await self._executor.commit(txn, request, adds_bytes)


def _make_ack_txn(endings: Txn, writes: Txn) -> Txn:
    return Txn(
        compares=[*endings.compares, *writes.compares],
        then=[*writes.then, *endings.then],
        # On failure, check the claims alone, to distinguish them from the client's conditions.
        otherwise=[check_only_txn(endings.compares)] if writes.compares else [],
    )


def _raise_if_ack_conditions_failed(result: TxnResult) -> None:
    """Raise ``ConditionFailed`` if a transaction from ``_make_ack_txn`` has failed because of the client."""
    claim_conditions_hold = result.results and is_successful_txn(result.results[0])
    if claim_conditions_hold:
        raise ConditionFailed(
            "a condition doesn't hold, so the job is still running, and nothing was written"
        )
