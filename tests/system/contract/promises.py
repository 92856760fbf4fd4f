"""How a promise is declared, and words that promises share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from tests.system.contract.configurations import Configuration
from tests.system.contract.front_ends import NOT_APPLIED, Failure
from tests.system.contract.origins import Store

Check = Callable[[Store], Awaitable[None]]


class Promise(NamedTuple):
    page: str
    headings: tuple[str, ...]
    applies: Callable[[Configuration], bool]
    check: Check

    @property
    def name(self) -> str:
        return self.check.__name__


class Page:
    """The promises of one page of the documentation. ``name`` is its path in the repository."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.promises: list[Promise] = []

    def promise(
        self, *headings: str, when: Callable[[Configuration], bool] = lambda _: True
    ) -> Callable[[Check], Check]:
        """Declare a check of a promise.

        ``headings`` say where the page makes the promise: each is the heading of a section, or the first cell
        of a row. ``when`` selects the configurations in which the promise means something. It must not leave
        out those in which the promise fails.
        """

        def declare(check: Check) -> Check:
            self.promises.append(Promise(self.name, headings, when, check))
            return check

        return declare


@contextmanager
def refused(*codes: str, saying: str = "") -> Iterator[None]:
    """The block must fail with one of the codes (none: any), and say that it has changed nothing."""
    with pytest.raises(Failure) as caught:
        yield
    failure = caught.value
    if (
        failure.outcome != NOT_APPLIED
        or (codes and failure.code not in codes)
        or saying not in failure.detail
    ):
        raise AssertionError(f"expected {codes}, not applied, saying {saying!r}") from failure
