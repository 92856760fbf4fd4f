"""Tests for raising the limit of open files at startup."""

import resource
from resource import RLIM_INFINITY

import pytest

from raftkv.server.os_environment import raise_open_file_limit


@pytest.mark.parametrize(
    ("soft", "hard", "expected"),
    [
        (1024, 524_288, 524_288),
        (256, 4096, 4096),
        (256, RLIM_INFINITY, 10_240),
        (50_000, RLIM_INFINITY, 50_000),
    ],
)
def test_limit_rises_to_hard_limit_or_to_what_macos_accepts(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, expected: int
) -> None:
    limits = [(soft, hard)]

    def set_limits(_: int, new_limits: tuple[int, int]) -> None:
        if new_limits[0] == RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(new_limits)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    raise_open_file_limit()
    assert limits[-1] == (expected, hard)
