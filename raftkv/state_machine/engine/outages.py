"""Makes key TTLs count the time in which the cluster was down.

Cluster time stands still in an outage, while wall time goes on. So the *wall offset*, which is wall time
minus cluster time, grows by the length of the outage. The state keeps the last known offset. A leader that
returns from an outage reports the new one (``server/outages/``), and the growth shortens all key TTLs.

A leader may append these commands before it has applied enough of its log to know the feature level. Below
``OUTAGE_LEVEL``, they have no effect, just as on a release that can't decode them.
"""

from raftkv.state_machine.commands.commands import CountOutage, SetWallOffset
from raftkv.state_machine.commands.feature_levels import OUTAGE_LEVEL
from raftkv.state_machine.engine.state import MachineState

# This much of each outage isn't counted, so that the error of the clocks can't end a key early.
OUTAGE_MARGIN_MS = 2_000


def update_wall_offset(state: MachineState, command: CountOutage | SetWallOffset) -> None:
    if state.feature_level < OUTAGE_LEVEL:
        return
    if isinstance(command, SetWallOffset):
        state.wall_offset_ms = command.offset_ms
        return
    growth_ms = command.min_offset_ms - state.wall_offset_ms
    outage_ms = min(growth_ms - OUTAGE_MARGIN_MS, command.max_outage_ms)
    if state.wall_offset_ms and outage_ms > 0:
        state.leases.shorten_key_ttls(outage_ms)
        state.last_outage_at_ms = state.time_ms
    # What wasn't counted now must never be counted, because it would shorten the keys that are written next.
    state.wall_offset_ms = max(state.wall_offset_ms, command.max_offset_ms) if command.max_offset_ms else 0
