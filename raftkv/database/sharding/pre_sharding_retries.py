"""Retries of writes that were first attempted before the store was sharded."""

from typing import Any

from raftkv.database.fingerprint import compute_request_fingerprint
from raftkv.database.rejections import REJECTION_TYPES, rejection_to_error
from raftkv.database.sharding.locator import ShardLocator
from raftkv.errors import RaftkvError
from raftkv.state_machine.commands.commands import GrantLease, RequestCommand, encode
from raftkv.state_machine.idempotency.stored_result import StoredResult


def replay_pre_sharding_result(
    sharding: ShardLocator,
    error: RaftkvError,
    command: RequestCommand,
    stored: StoredResult | None,
    fingerprint: bytes | None,
) -> Any:
    """Return the stored result of a write that was applied before sharding, and is retried after it.

    For example, a transaction on two keys is applied, but its response is lost. Sharding then separates
    the keys, so the retry fails with ``CrossShard``. The client must still get the original result.

    Raises ``error`` if ``command`` isn't such a retry.
    """
    if stored is None:
        raise error
    accepted_fingerprints = [fingerprint or compute_request_fingerprint(encode(command))]
    if isinstance(command, GrantLease):
        # A lease grant's fingerprint depends on whether the proposing node knew about the shards.
        accepted_fingerprints.append(compute_unsharded_grant_fingerprint(command))
    elif stored.is_shard_specific or not sharding.is_home_cluster:
        # For other commands, only the home cluster replays a result, and only if it predates sharding.
        raise error
    if not stored.fingerprint_and_shards.startswith(tuple(accepted_fingerprints)):
        raise error
    result = stored.decode_for_retry(batch_shard=None)
    if isinstance(result, REJECTION_TYPES):
        raise rejection_to_error(result) from None
    return result


def compute_unsharded_grant_fingerprint(grant: GrantLease) -> bytes:
    """Return the fingerprint of a lease grant without its ``key``, which only selects a shard."""
    return compute_request_fingerprint(encode(GrantLease(grant.lease, grant.ttl_ms)))
