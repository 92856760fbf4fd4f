"""Tests for login throttling, which makes password guessing slow and cheap for the node."""

import asyncio

import pytest

from raftkv.database.auth import passwords
from raftkv.errors import TooManyLogins


async def test_concurrent_guesses_are_throttled_without_blocking_other_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    guesses: list[str] = []
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: guesses.append(password))
    checks = passwords.PasswordVerifier()
    many = [checks.verify(("1.2.3.4", "ada"), f"guess {number}", "") for number in range(60)]
    other = checks.verify(("5.6.7.8", "ada"), "right", "")
    *guess_results, last = await asyncio.gather(*many, other, return_exceptions=True)
    assert sum(isinstance(result, TooManyLogins) for result in guess_results) == 50
    assert last is None, "what matches returned"
    assert guesses == [f"guess {number}" for number in range(10)] + ["right"]


@pytest.mark.parametrize(("users", "addresses", "hashes"), [(1, 1, 1), (1, 200, 1), (40, 1, 40)])
async def test_concurrent_valid_logins_succeed_with_one_hash_per_user(
    monkeypatch: pytest.MonkeyPatch, users: int, addresses: int, hashes: int
) -> None:
    checked: list[str] = []
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: not checked.append(password))
    checks = passwords.PasswordVerifier()
    sources = [(f"10.0.0.{number % addresses}", f"user{number % users}") for number in range(200)]
    assert all(await asyncio.gather(*(checks.verify(source, "right", "hash") for source in sources)))
    assert len(checked) == hashes


async def test_pending_logins_are_limited_per_address_and_in_total(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: True)
    monkeypatch.setattr(passwords, "_MAX_SHARED_LOGINS_PER_ADDRESS", 5)
    checks = passwords.PasswordVerifier()
    for sources, accepted in (
        ([("1.2.3.4", "ada")] * 10, 6),
        ([("1.2.3.4", str(number)) for number in range(60)], 50),
        ([(str(number), str(number)) for number in range(110)], 100),
    ):
        logins = (checks.verify(source, "right", "hash") for source in sources)
        assert (await asyncio.gather(*logins, return_exceptions=True)).count(True) == accepted


async def test_number_of_tracked_failed_login_sources_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    monkeypatch.setattr(passwords, "_MAX_TRACKED_SOURCES", 5)
    checks = passwords.PasswordVerifier()
    for number in range(20):
        assert not await checks.verify(("1.2.3.4", str(number)), "", "")
    assert len(checks._failure_windows) == 5


async def test_cancelled_logins_with_wrong_password_count_toward_throttling(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    checks = passwords.PasswordVerifier()
    source = ("1.2.3.4", "ada")
    for number in range(10):
        login = asyncio.create_task(checks.verify(source, f"guess {number}", ""))
        await asyncio.sleep(0)
        login.cancel()
    with pytest.raises(TooManyLogins):
        await checks.verify(source, "guess", "")
