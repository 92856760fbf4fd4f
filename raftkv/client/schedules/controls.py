"""A scheduler's view of the pause, resume and trigger that operators request (``protocol/schedules.py``).

The view may be stale, so each claim of a run is conditional on it. A watch and a slow poll only wake an
idle scheduler.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple, NoReturn

from raftkv.client.operations import Compare, ModRevision
from raftkv.client.recipes.base import RecipeClientProtocol
from raftkv.client.results import Item
from raftkv.client.runtime.interface import Notifier, Runtime
from raftkv.errors import RaftkvError
from raftkv.protocol.schedules import CONTROLS_PREFIX, PAUSED_KEY, RESUMED_KEY, TRIGGERED_KEY, StoredControl

# The delay before a failed watch is opened again. The controls are read at this interval meanwhile.
_WATCH_RETRY_S = 2.0
# An established watch reconnects silently and indefinitely, for example while the nodes have too many.
_POLL_INTERVAL_S = 15.0


class ControlsChanged(Exception):
    """An operator has paused, resumed or triggered the schedule since the scheduler read it."""


class Control(NamedTuple):
    """One request of an operator: the Unix times of ``StoredControl``, and its key's ``mod_revision``."""

    time_s: float
    requested_at_s: float
    revision: int


class ScheduleControls:
    """The controls of the schedule whose keys start with ``prefix``, as of the last ``load``."""

    def __init__(self, runtime: Runtime, client: RecipeClientProtocol, prefix: str) -> None:
        self._runtime = runtime
        self._client = client
        self._prefix = prefix
        self._by_key: dict[str, Control | None] = {}
        # Set by ``watch`` and ``poll``, which then notify ``changed``. Cleared by ``check_unchanged``.
        self.may_have_changed = False
        self.changed = Notifier(runtime)

    @property
    def is_paused(self) -> bool:
        return self._by_key[PAUSED_KEY] is not None

    @property
    def resumed_at_s(self) -> float:
        """The Unix time of the latest resume, or 0."""
        resume = self._by_key[RESUMED_KEY]
        return 0.0 if resume is None else resume.time_s

    @property
    def trigger(self) -> Control | None:
        return self._by_key[TRIGGERED_KEY]

    def load(self, items: Iterable[Item]) -> None:
        """Take the controls from a listing of the schedule's keys."""
        self._by_key = self._parse(items)

    def unchanged(self) -> tuple[Compare, ...]:
        """Create the conditions that the cluster still has these controls."""
        return tuple(
            ModRevision(self._prefix + key) == (0 if control is None else control.revision)
            for key, control in self._by_key.items()
        )

    async def check_unchanged(self) -> None:
        """Read the controls, and raise ``ControlsChanged`` if they differ from the loaded ones."""
        self.may_have_changed = False
        if await self._have_changed():
            raise ControlsChanged

    async def watch(self) -> NoReturn:
        """Report possible changes until cancelled."""
        while True:
            # The schedule must run even without a watch, for example if the nodes have too many.
            with suppress(RaftkvError):
                async with self._client.watch(prefix=self._prefix + CONTROLS_PREFIX) as changes:
                    # The watch doesn't report changes from before it was established.
                    self._report_change()
                    async for _ in changes:
                        self._report_change()
            self._report_change()
            await self._runtime.sleep(_WATCH_RETRY_S)

    async def poll(self) -> NoReturn:
        """Report the changes that ``watch`` doesn't, until cancelled."""
        while True:
            await self._runtime.sleep(_POLL_INTERVAL_S)
            # The campaign already reports outages and rejections.
            with suppress(RaftkvError):
                if await self._have_changed():
                    self._report_change()

    async def _have_changed(self) -> bool:
        items = [item async for item in self._client.scan(self._prefix + CONTROLS_PREFIX)]
        return self._parse(items) != self._by_key

    def _report_change(self) -> None:
        self.may_have_changed = True
        self.changed.notify()

    def _parse(self, items: Iterable[Item]) -> dict[str, Control | None]:
        by_key: dict[str, Control | None] = dict.fromkeys((PAUSED_KEY, RESUMED_KEY, TRIGGERED_KEY))
        for item in items:
            if (key := item.key.removeprefix(self._prefix)) in by_key:
                control: StoredControl = item.json()
                time = datetime.fromisoformat(control["time"])
                requested_at = datetime.fromisoformat(control.get("requested", control["time"]))
                by_key[key] = Control(time.timestamp(), requested_at.timestamp(), item.mod_revision)
        return by_key
