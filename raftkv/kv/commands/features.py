"""The *feature level*: one number for the commands that this release's state machine understands.

An older state machine would ignore a command that it doesn't know, and the nodes' states would diverge. So a
new command, or a new meaning of one, raises ``FEATURE_LEVEL`` and is listed in ``FEATURES`` with its level.
It is used only when all members support that level (``server/monitors/housekeeping.py``). An older release
that finds a higher level in its log stops.
"""

from __future__ import annotations

from collections.abc import Mapping

# A new state machine has this level. It is also assumed for a member that reports no level.
OLDEST_LEVEL = 1
FEATURE_LEVEL = 1

FEATURES: Mapping[str, int] = {}
"""The level that introduced each feature. Features that aren't listed have existed since the first level. So
far, that is true of all features.

Nothing checks this by itself: code that proposes a listed feature must first call ``service.require``.
"""
