"""Rows, their targets, and how they are measured in turns and shown."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from tools.bench.common.harness import say
from tools.bench.workloads.store import DEADLINE_S, ETCD, NEW, OLD, Store

HEAD = f"| work | {NEW} | {OLD} | {ETCD} | target | reached | |\n|---|---:|---:|---:|---|---:|---|"

Figures = Mapping[str, float]
"""By store. NaN if the measurement failed."""


@dataclass(frozen=True, slots=True)
class Target:
    """A range for the figure of the store ``of``, divided by that of ``by`` if that is given."""

    text: str
    of: str = NEW
    by: str = ""
    at_least: float = 0.0
    at_most: float = math.inf

    def cells(self, figures: Figures) -> list[str]:
        divisor = figures.get(self.by) if self.by else 1.0
        value = figures.get(self.of, math.nan) / (divisor or math.nan)
        if math.isnan(value):
            return [self.text, "", "not measured"]
        return [self.text, f"{value:.2f}", "met" if self.at_least <= value <= self.at_most else "**missed**"]


def rate_of(other: str, times: float) -> Target:
    """For a rate."""
    return Target(f"{times:g} × as fast as {other}", NEW, other, at_least=times)


def sooner_than(other: str, times: float) -> Target:
    """For a duration."""
    return Target(f"{times:g} × as fast as {other}", other, NEW, at_least=times)


def share_of(other: str, times: float) -> Target:
    """For a cost."""
    return Target(f"at most {times:.2g} × {other}", NEW, other, at_most=times)


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    measure: Callable[[Store], Awaitable[float]]
    target: Target | None = None
    once: bool = False
    with_etcd: bool = True

    async def take_turns(self, stores: Sequence[Store], turns: int) -> Figures:
        """Medians. A store that fails gets no further turn."""
        stores = [store for store in stores if self.with_etcd or store.name != ETCD]
        values: dict[str, list[float]] = {store.name: [] for store in stores}
        for turn in range(1 if self.once else turns):
            for store in stores[:: -1 if turn % 2 else 1]:
                try:
                    await store.settle()
                    async with asyncio.timeout(None if self.once else DEADLINE_S):
                        values[store.name].append(await self.measure(store))
                    await store.settle()
                except Exception as error:
                    say(f"FAILED with {store.name}: {self.name}: {error!r}", sys.stderr)
                    values[store.name] = [math.nan]
                    stores.remove(store)
        return {name: median(each) for name, each in values.items()}

    def line(self, figures: Figures) -> str:
        shown = [_rounded(figures[name]) if name in figures else "" for name in (NEW, OLD, ETCD)]
        verdict = self.target.cells(figures) if self.target else ["", "", ""]
        return f"| {' | '.join([self.name, *shown, *verdict])} |"


def _rounded(value: float) -> str:
    return "failed" if math.isnan(value) else f"{float(f'{value:.3g}'):,g}"
