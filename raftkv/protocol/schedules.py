"""The keys through which operators control a schedule. Nodes write them, and its leading scheduler obeys.

They are below ``schedules/{NAME}/``, apart from the state, which only that scheduler writes. Each holds
``{"time": ISO_8601}``. NB: It must be JSON, because a 0.5.0 scheduler parses every key of its schedule.
"""

from __future__ import annotations

CONTROLS_PREFIX = "controls/"
# Exists while the schedule is paused.
PAUSED_KEY = f"{CONTROLS_PREFIX}paused"
# The latest resume. It stays, so that a scheduler that starts later also skips the due times before it.
RESUMED_KEY = f"{CONTROLS_PREFIX}resumed"
# Exists while a manual run waits. The claim of that run deletes it.
TRIGGERED_KEY = f"{CONTROLS_PREFIX}triggered"

# Ends the election value of a scheduler that obeys these keys. Those of 0.5.0 and earlier ignore them.
OBEYS_CONTROLS_SUFFIX = b" (obeys controls)"
