"""Tests that a session follows its credentials, and that a request's guard repeats the session's checks."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from math import inf

import pytest

from raftkv.database.auth import passwords
from raftkv.database.auth.accounts import ROOT, AccountStore
from raftkv.database.auth.guard import AccessGuard, recheck_before_write, unguarded
from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.auth.sessions import Authenticator, Session, looks_like_token
from raftkv.errors import NoQuorum, Outcome, PermissionDenied, TooManyLogins, Unauthenticated
from tests.support.api.accounts import PASSWORD, PASSWORD_HASH, ROOT_TOKEN
from tests.support.api.node import FakeService

READ_A_TO_C = Permission(frozenset({Action.READ}), b"a", b"c")
LOGIN_SOURCE = ("192.0.2.1", "ada")


@pytest.fixture
async def service(monkeypatch: pytest.MonkeyPatch) -> FakeService:
    """A secured node with the user ada, whose role "staff" permits nothing yet."""
    monkeypatch.setattr(passwords, "_DUMMY_HASH", PASSWORD_HASH)  # The real one is slow to check.
    service = FakeService(root_token=ROOT_TOKEN)
    accounts = service.database.accounts
    await accounts.put_role("staff", [], deadline=inf)
    await accounts.put_user("ada", roles=["staff"], password_hash=PASSWORD_HASH, deadline=inf)
    return service


@pytest.fixture
def accounts(service: FakeService) -> AccountStore:
    return service.database.accounts


@pytest.mark.parametrize(
    ("permission", "check"),
    [
        (READ_A_TO_C, lambda session: session.require_key(Action.READ, b"a")),
        (READ_A_TO_C, lambda session: session.require_range(Action.READ, b"a", b"c")),
        (READ_A_TO_C, lambda session: session.require_access_to_any_key(Action.READ)),
        (Permission(frozenset({Action.ADMIN})), Session.require_admin),
    ],
    ids=["key", "range", "any key", "admin"],
)
async def test_request_survives_other_account_changes_but_not_the_loss_of_a_permission_that_it_used(
    accounts: AccountStore, permission: Permission, check: Callable[[Session], None]
) -> None:
    await accounts.put_role("staff", [permission], deadline=inf)
    session = Authenticator(accounts).authenticate_certificate("ada")

    async def empty_role_during_request(role: str) -> None:
        with AccessGuard(accounts, session):
            check(session)
            # In the request's own context, the change would count as its write.
            with unguarded():
                await accounts.put_role(role, [], deadline=inf)

    await empty_role_during_request("other")
    with pytest.raises(PermissionDenied):
        await empty_role_during_request("staff")


@pytest.mark.parametrize("is_user_deleted", [False, True])
async def test_password_session_ends_when_the_password_is_removed_or_the_user_deleted(
    accounts: AccountStore, is_user_deleted: bool
) -> None:
    authenticator = Authenticator(accounts)
    session = await authenticator.authenticate_password(LOGIN_SOURCE, PASSWORD)
    session.require_valid()
    if is_user_deleted:
        await accounts.delete_user("ada", deadline=inf)
    else:
        await accounts.put_user("ada", roles=None, password_hash="", deadline=inf)
    assert not session.is_valid
    with pytest.raises(Unauthenticated):
        await authenticator.authenticate_password(LOGIN_SOURCE, PASSWORD)


async def test_cached_password_does_not_confirm_a_guess_from_a_locked_out_address(
    accounts: AccountStore,
) -> None:
    authenticator = Authenticator(accounts)
    await authenticator.authenticate_password(LOGIN_SOURCE, PASSWORD)
    for _ in range(passwords._MAX_FAILURES_PER_SOURCE):
        with pytest.raises(Unauthenticated):
            await authenticator.authenticate_password(LOGIN_SOURCE, "guess")
    with pytest.raises(TooManyLogins):
        await authenticator.authenticate_password(LOGIN_SOURCE, PASSWORD)


async def test_credentials_that_are_not_utf_8_are_rejected_like_any_wrong_ones(
    accounts: AccountStore,
) -> None:
    with pytest.raises(Unauthenticated):
        await Authenticator(accounts).authenticate_password(LOGIN_SOURCE, "\udcff")


@pytest.mark.parametrize(("user", "is_valid"), [("ada", False), ("bob", False), ("eve", True)])
async def test_session_with_validity_check_needs_both_its_credentials_and_the_check(
    accounts: AccountStore, user: str, is_valid: bool
) -> None:
    """The session is ada's, the check depends on bob, and ``user`` is deleted."""
    for name in ("bob", "eve"):
        await accounts.put_user(name, roles=[], password_hash=None, deadline=inf)
    session = Authenticator(accounts).authenticate_certificate("ada")
    session = session.with_validity_check(lambda: accounts.get_user("bob") is not None)
    assert session.is_valid
    await accounts.delete_user(user, deadline=inf)
    assert session.is_valid == is_valid


async def test_stale_node_catches_up_before_it_confirms_a_write_unless_the_user_is_root(
    service: FakeService, accounts: AccountStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    authenticator = Authenticator(accounts)
    session = authenticator.authenticate_certificate("ada")
    await accounts.catch_up(inf)
    barrier = service.read_barrier

    async def learn_of_deletion(deadline: float, *, by_lease: bool = False) -> None:
        monkeypatch.setattr(service, "read_barrier", barrier)
        await accounts.delete_user("ada", deadline=deadline)

    monkeypatch.setattr(service, "read_barrier", learn_of_deletion)
    await session.confirm_for_write(inf)
    service.staleness = 60_000.0
    service.confirmed_age = 60_000.0
    await authenticator.authenticate_token(ROOT_TOKEN).confirm_for_write(inf)
    assert session.is_valid
    with pytest.raises(Unauthenticated):
        await session.confirm_for_write(inf)


@pytest.mark.parametrize("reason", ["confirmed", "root token", "unguarded"])
async def test_write_check_does_not_suspend_if_confirmed_or_exempt(
    service: FakeService, accounts: AccountStore, reason: str
) -> None:
    authenticator = Authenticator(accounts)
    session = authenticator.authenticate_certificate("ada")
    if reason == "root token":
        session = authenticator.authenticate_token(ROOT_TOKEN)
    service.confirmed_age = 2_000.0 if reason == "confirmed" else 60_000.0
    service.barrier_error = NoQuorum("partitioned")
    with (
        AccessGuard(accounts, session),
        unguarded() if reason == "unguarded" else nullcontext(),
        pytest.raises(StopIteration),
    ):
        recheck_before_write(inf).send(None)


@pytest.mark.parametrize(("has_proposed", "outcome"), [(False, Outcome.NOT_APPLIED), (True, Outcome.UNKNOWN)])
async def test_failed_confirmation_has_unknown_outcome_only_after_an_earlier_write(
    service: FakeService, accounts: AccountStore, has_proposed: bool, outcome: Outcome
) -> None:
    with AccessGuard(accounts, Authenticator(accounts).authenticate_certificate("ada")):
        if has_proposed:
            await recheck_before_write(inf)
        service.confirmed_age = 2_001.0
        service.barrier_error = NoQuorum("partitioned", outcome=Outcome.NOT_APPLIED)
        with pytest.raises(NoQuorum) as raised:
            await recheck_before_write(inf)
    assert raised.value.outcome is outcome


@pytest.mark.parametrize("is_stream", [False, True])
async def test_write_that_waits_for_confirmation_keeps_its_checks_after_the_request_ends(
    service: FakeService, accounts: AccountStore, monkeypatch: pytest.MonkeyPatch, is_stream: bool
) -> None:
    await accounts.put_role("staff", [READ_A_TO_C], deadline=inf)
    session = Authenticator(accounts).authenticate_certificate("ada")
    is_reconnected = asyncio.Event()
    barrier = service.read_barrier

    async def wait_for_reconnection(deadline: float) -> None:
        await is_reconnected.wait()
        service.confirmed_age = 0.0

    monkeypatch.setattr(service, "read_barrier", wait_for_reconnection)
    service.confirmed_age = 60_000.0
    with AccessGuard(accounts, session) as guard:
        session.require_key(Action.READ, b"a")
        write = asyncio.create_task(recheck_before_write(inf))
        await asyncio.sleep(0)
        if is_stream:
            guard.forget_checks()
    monkeypatch.setattr(service, "read_barrier", barrier)
    with unguarded():
        await accounts.put_role("staff", [], deadline=inf)
    is_reconnected.set()
    with pytest.raises(PermissionDenied):
        await write


async def test_only_user_tokens_look_like_tokens(accounts: AccountStore) -> None:
    """A node catches up before it rejects such a token, which may be new."""
    _, token = await accounts.create_token("ada", ttl_s=None, description="", deadline=inf)
    assert looks_like_token(token)
    assert not looks_like_token(ROOT_TOKEN)


async def test_node_certificate_acts_as_the_user_root(accounts: AccountStore) -> None:
    assert Authenticator(accounts).create_root_session_for_node().user == ROOT
