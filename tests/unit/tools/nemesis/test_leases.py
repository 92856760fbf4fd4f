"""Tests for the checkers of the lease and lock workloads."""

from typing import Any

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import (
    find_all_violations,
    make_change_log,
    make_request,
    make_unknown_request,
)
from tools.nemesis import leases, locks
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.request_log import LoggedRequest

KEY = "w/lease/tenant.0/1"
LEASE: dict[str, Any] = {"key": KEY, "ttl_ms": 1_000, "lease": 7}
GRANTED = make_request(
    "grant", 0.0, 0.1, params={"key": KEY, "ttl_ms": 1_000}, response={"lease": 7, "revision": 1}
)
PUT = make_request("put", 0.2, 0.3, params=LEASE, response={"revision": 2, "lease": 7})
KEEPALIVE = make_request("keepalive", 0.8, 0.9, params=LEASE, response={"lease": 7})
KEY_DELETED_LOG = make_change_log((1, "w/x", "1"), (2, KEY, "{}", 7), (3, KEY, None), (4, "w/x", "2"))
PUT_WITH_TTL = make_request(
    "put", 0.2, 0.3, params={"key": KEY, "ttl_ms": 1_000}, response={"revision": 2, "lease": 7}
)


def seen(at: float, revision: int = 3) -> LoggedRequest:
    return make_request("progress", at - 0.01, at, response={"revision": revision})


def no_such_lease(kind: str, at: float) -> LoggedRequest:
    return make_request(kind, at - 0.01, at, status=404, params=LEASE, response={"code": "no_such_lease"})


@pytest.mark.parametrize(
    "requests",
    [
        [GRANTED, PUT, KEEPALIVE, seen(1.81, 4)],
        [GRANTED, PUT, no_such_lease("keepalive", 1.01), seen(1.02)],
        [GRANTED, PUT, KEEPALIVE, make_unknown_request("revoke", 1.2, params=LEASE), seen(1.21)],
        [GRANTED, PUT, KEEPALIVE, make_unknown_request("keepalive", 1.2, params=LEASE), seen(1.81)],
        [GRANTED, make_unknown_request("put", 0.2, params=LEASE), seen(1.1)],
        [PUT_WITH_TTL, seen(1.2)],
    ],
    ids=["renewed", "expired", "revoked", "unknown keepalive", "unknown put", "put with TTL"],
)
def test_lease_checker_accepts_key_deletion_after_ttl_or_revocation(requests: list[LoggedRequest]) -> None:
    assert find_all_violations(leases, requests, KEY_DELETED_LOG) == []


@pytest.mark.parametrize(
    ("requests", "log", "message"),
    [
        ([GRANTED, PUT, KEEPALIVE, seen(1.79)], KEY_DELETED_LOG, "revision 3 deleted"),
        ([GRANTED, PUT, KEEPALIVE, seen(1.79, 4)], KEY_DELETED_LOG, "revision 3 deleted"),
        ([GRANTED, PUT, no_such_lease("read", 0.99)], KEY_DELETED_LOG, "read returned no_such_lease"),
        (
            [GRANTED, PUT, KEEPALIVE, make_request("revoke", 1.7, 1.8, params=LEASE), seen(1.6)],
            KEY_DELETED_LOG,
            "revision 3 deleted",
        ),
        ([PUT_WITH_TTL, seen(1.1)], KEY_DELETED_LOG, "revision 3 deleted"),
        ([GRANTED, PUT], make_change_log((2, KEY, "{}", 7)), "exists after all leases have expired"),
        ([GRANTED, PUT], make_change_log((3, "w/x", "")), "acknowledged at 2"),
        ([GRANTED, PUT], make_change_log((2, KEY, "{}", 8), (3, KEY, None)), "attached to lease 7"),
    ],
    ids=["early", "later revision", "error", "revoked later", "TTL", "not deleted", "lost", "other lease"],
)
def test_lease_checker_reports_early_expiry_wrong_lease_and_lost_or_leftover_keys(
    requests: list[LoggedRequest], log: ChangeLog, message: str
) -> None:
    (violation,) = find_all_violations(leases, requests, log)
    assert message in violation


# -- locks -------------------------------------------------------------------------------------------------


def params(token: int, lease: int = 7) -> dict[str, Any]:
    return {"lock": "one", "ttl_ms": 1_000, "lease": lease, "token": token}


def acquired(at: float, token: int, client: str, waited: float = 0.0, **rest: float) -> LoggedRequest:
    body = {"lease": token + 100, "fencing_token": token}
    acquire_params = {"lock": "one", "ttl_ms": 1_000, **rest}
    return make_request("acquire", at - 0.1 - waited, at, client=client, params=acquire_params, response=body)


def renewed(at: float, token: int, client: str) -> LoggedRequest:
    return make_request(
        "renew lock", at - 0.1, at, client=client, params=params(token), response={"ttl_ms": 1_000}
    )


def released(at: float, token: int, outcome: RecordedOutcome = RecordedOutcome.OK) -> LoggedRequest:
    return make_request("release", at, at + 0.1, params=params(token), outcome=outcome)


def fenced_write(at: float, token: int, revision: int, rejected: bool = False) -> LoggedRequest:
    body = {"revision": revision, "succeeded": rejected, "results": []}
    return make_request("fenced write", at - 0.1, at, params=params(token), response=body)


FENCE = "w/fence/one"
WRITTEN = make_change_log((5, FENCE, f"{3:012}"), (6, FENCE, f"{4:012}"))
EMPTY = make_change_log()


@pytest.mark.parametrize(
    ("requests", "log"),
    [
        ([acquired(1.0, 3, "a"), renewed(1.5, 3, "a"), acquired(2.45, 4, "b")], EMPTY),
        ([acquired(1.0, 3, "a"), released(1.2, 3), acquired(1.25, 4, "b")], EMPTY),
        (
            [acquired(1.0, 3, "a", waited=1.5), acquired(1.25, 4, "b")],
            EMPTY,
        ),  # the client waited, so the TTL may have elapsed
        ([acquired(1.0, 3, "a", renewed=0.3), acquired(1.35, 4, "b")], EMPTY),
        (
            [acquired(1.0, 3, "a"), fenced_write(1.3, 3, 5), acquired(2.1, 4, "b"), fenced_write(2.3, 4, 6)],
            WRITTEN,
        ),
        (
            [
                acquired(1.0, 3, "a"),
                fenced_write(1.3, 3, 5),
                acquired(2.1, 4, "b"),
                fenced_write(2.4, 3, 6, rejected=True),
            ],
            WRITTEN,
        ),
    ],
    ids=["renewed", "released", "waited", "with a lease", "accepted writes", "rejected write"],
)
def test_lock_checker_accepts_successive_holders_with_increasing_tokens(
    requests: list[LoggedRequest], log: ChangeLog
) -> None:
    assert find_all_violations(locks, requests, log) == []


@pytest.mark.parametrize(
    ("requests", "log", "message"),
    [
        ([acquired(1.0, 3, "a"), acquired(1.8, 4, "b")], EMPTY, "has two holders"),
        ([acquired(1.0, 3, "a"), renewed(1.5, 3, "a"), acquired(2.3, 4, "b")], EMPTY, "has two holders"),
        (
            [acquired(1.0, 3, "a"), renewed(1.9, 3, "a"), acquired(1.5, 4, "b"), released(1.6, 4)],
            EMPTY,
            "has two holders",
        ),
        ([acquired(1.0, 3, "a"), acquired(1.2, 4, "b"), released(1.3, 3)], EMPTY, "has two holders"),
        ([acquired(1.0, 3, "a", renewed=0.7), acquired(1.5, 4, "b")], EMPTY, "has two holders"),
        ([acquired(1.0, 4, "a"), released(1.1, 4), acquired(1.3, 3, "b")], EMPTY, "don't grow"),
        ([acquired(1.0, 3, "a"), acquired(2.3, 3, "b")], EMPTY, "granted twice"),
        ([acquired(1.0, 3, "a"), fenced_write(1.3, 3, 5, rejected=True)], EMPTY, "valid token was rejected"),
        ([fenced_write(1.3, 4, 6), fenced_write(1.5, 3, 5)], WRITTEN, "accepted after one with 4"),
        ([fenced_write(1.3, 4, 6)], make_change_log((5, FENCE, f"{3:012}")), "token 4 is lost"),
        ([fenced_write(1.3, 3, 6)], WRITTEN, "was acknowledged at 6"),
        ([], make_change_log((5, FENCE, f"{4:012}"), (6, FENCE, f"{3:012}")), "was written with token"),
    ],
)
def test_lock_checker_reports_overlapping_holders_and_fencing_violations(
    requests: list[LoggedRequest], log: ChangeLog, message: str
) -> None:
    violations = find_all_violations(locks, requests, log)
    assert any(message in violation for violation in violations), violations
