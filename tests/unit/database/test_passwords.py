"""Guessing passwords is slow, and costs the node little."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.database.auth import passwords
from raftkv.errors import TooManyLogins


async def test_logins_at_the_same_time_are_throttled(monkeypatch: pytest.MonkeyPatch) -> None:
    """... and those of one address leave room for others."""
    guesses: list[str] = []
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: guesses.append(password))
    checks = passwords.PasswordVerifier()
    many = [checks.verify(("1.2.3.4", "ada"), f"guess {number}", "") for number in range(60)]
    other = checks.verify(("5.6.7.8", "ada"), "right", "")
    *refused, last = await asyncio.gather(*many, other, return_exceptions=True)
    assert sum(isinstance(each, TooManyLogins) for each in refused) == 50
    assert last is None, "what matches returned"
    assert guesses == [f"guess {number}" for number in range(10)] + ["right"]


@pytest.mark.parametrize(("users", "addresses", "hashes"), [(1, 1, 1), (1, 200, 1), (40, 1, 40)])
async def test_correct_logins_at_the_same_time_succeed(
    monkeypatch: pytest.MonkeyPatch, users: int, addresses: int, hashes: int
) -> None:
    checked: list[str] = []
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: not checked.append(password))
    checks = passwords.PasswordVerifier()
    sources = [(f"10.0.0.{number % addresses}", f"user{number % users}") for number in range(200)]
    assert all(await asyncio.gather(*(checks.verify(source, "right", "hash") for source in sources)))
    assert len(checked) == hashes


async def test_logins_that_wait_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_memory_for_failed_logins_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    monkeypatch.setattr(passwords, "_MAX_TRACKED_SOURCES", 5)
    checks = passwords.PasswordVerifier()
    for number in range(20):
        assert not await checks.verify(("1.2.3.4", str(number)), "", "")
    assert len(checks._failure_windows) == 5


async def test_cancelled_logins_count_as_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    checks = passwords.PasswordVerifier()
    source = ("1.2.3.4", "ada")
    for number in range(10):
        login = asyncio.create_task(checks.verify(source, f"guess {number}", ""))
        await asyncio.sleep(0)
        login.cancel()
    with pytest.raises(TooManyLogins):
        await checks.verify(source, "guess", "")
