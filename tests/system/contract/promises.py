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
    quotes: tuple[str, ...]
    applies: Callable[[Configuration], bool]
    check: Check

    @property
    def name(self) -> str:
        return self.check.__name__


class Page:
    """The promises of one page of the documentation."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.promises: list[Promise] = []

    def promise(
        self, *quotes: str, when: Callable[[Configuration], bool] = lambda _: True
    ) -> Callable[[Check], Check]:
        """``quotes``: where the page makes it: the first cell of a row, or words of a sentence. ``when``: the
        configurations in which it means something. It is not for those in which it fails.
        """

        def declare(check: Check) -> Check:
            self.promises.append(Promise(self.name, quotes, when, check))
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
