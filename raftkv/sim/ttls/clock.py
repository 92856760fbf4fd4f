"""The true time of a TTL simulation, and how much of it a key's TTL is allowed to miss."""

from raftkv.sim.world.world import SimWorld


class TrueClock:
    """Adds up the lateness that the guarantees excuse: fixed amounts, and times in which TTLs may pause."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        # The time for which all hosts were suspended. No event can happen in it, so the world skips it.
        self.suspended_ms = 0.0
        # A key that is written from now on doesn't get this part of ``excused_ms``.
        self.excused_by_past_faults_ms = 0.0
        self._finished_excuses_ms = 0.0
        self._paused_since_ms_by_reason: dict[str, float] = {}

    @property
    def now_ms(self) -> float:
        return self._world.now_ms + self.suspended_ms

    @property
    def excused_ms(self) -> float:
        ongoing_ms = sum(self.now_ms - since_ms for since_ms in self._paused_since_ms_by_reason.values())
        return self._finished_excuses_ms + ongoing_ms

    def excuse(self, duration_ms: float) -> None:
        self._finished_excuses_ms += duration_ms

    def set_paused(self, reason: str, is_paused: bool) -> None:
        """Excuse all the time that passes while ``is_paused``."""
        if is_paused:
            self._paused_since_ms_by_reason.setdefault(reason, self.now_ms)
        else:
            self.excuse(self.now_ms - self._paused_since_ms_by_reason.pop(reason, self.now_ms))
