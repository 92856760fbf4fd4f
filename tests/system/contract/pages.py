"""Registration of the checks for documented guarantees, and their shared assertion helper."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from tests.system.contract.configurations import Configuration
from tests.system.contract.front_ends import NOT_APPLIED, Failure
from tests.system.contract.origins import Store

Check = Callable[[Store], Awaitable[None]]


class Guarantee(NamedTuple):
    page: str
    headings: tuple[str, ...]
    applies: Callable[[Configuration], bool]
    check: Check

    @property
    def name(self) -> str:
        return self.check.__name__


class Page:
    """The guarantees of one page of the documentation. ``name`` is its path in the repository."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.guarantees: list[Guarantee] = []

    def guarantee(
        self, *headings: str, when: Callable[[Configuration], bool] = lambda _: True
    ) -> Callable[[Check], Check]:
        """Register a function as the check for a guarantee.

        ``headings`` locate the guarantee on the page: each is a section heading, or the first cell of a table
        row. ``when`` selects the configurations where the guarantee applies. Never use it to skip failures.
        """

        def declare(check: Check) -> Check:
            self.guarantees.append(Guarantee(self.name, headings, when, check))
            return check

        return declare


@contextmanager
def expect_rejection(*codes: str, saying: str = "") -> Iterator[None]:
    """Assert that the block fails with outcome "not_applied" and, if given, one of ``codes``."""
    with pytest.raises(Failure) as caught:
        yield
    failure = caught.value
    if (
        failure.outcome != NOT_APPLIED
        or (codes and failure.code not in codes)
        or saying not in failure.detail
    ):
        raise AssertionError(f"expected {codes}, not applied, saying {saying!r}") from failure
